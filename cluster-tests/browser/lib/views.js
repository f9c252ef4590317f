// The routes of every view of the console, for a cluster that has the example applications of `createShop` and
// `createBlog`.

export const WEB_PAGE = 'workloads?resource=deployments.apps&ns=shop&name=web';
export const SETTINGS_PAGE = 'objects?resource=configmaps&ns=shop&name=settings';
export const SERVICE_PAGE = 'objects?resource=services&ns=shop&name=web';
export const SECRET_PAGE = 'objects?resource=secrets&ns=shop&name=database';

/** The views. `text` appears once a view has loaded, and `needs` names a right that a tenant's viewer lacks for it. */
export const VIEWS = [
  { route: 'overview', text: /Healthy|is available/ },
  { route: 'replicas', text: 'Follower', needs: 'operator' },
  { route: 'clusters', text: 'Pod network' },
  { route: 'backups', text: 'The newest', needs: 'operator' },
  { route: 'nodes', text: 'node-1', needs: 'nodes' },
  { route: 'nodes?name=node-1', text: 'checkout-', needs: 'nodes' },
  { route: 'workloads', text: 'checkout' },
  { route: WEB_PAGE, text: 'ReplicaSet' },
  { route: `${WEB_PAGE}&tab=events`, text: 'Scaled up' },
  { route: `${WEB_PAGE}&tab=logs`, text: 'GET /cart' },
  { route: `${WEB_PAGE}&tab=terminal`, text: 'Connect', needs: 'edit' },
  { route: 'workloads?resource=pods&ns=shop&name=reindex', text: 'Insufficient cpu' },
  { route: 'network', text: 'admin.blog.example' },
  { route: 'network?show=services', text: 'LoadBalancer' },
  { route: 'storage', text: 'longhorn' },
  { route: 'objects?resource=ingresses.networking.k8s.io&ns=blog&name=admin', text: 'gone does not exist' },
  { route: 'objects?resource=persistentvolumeclaims&ns=blog&name=posts', text: 'writer' },
  { route: 'objects', text: 'checkout-' },
  { route: SETTINGS_PAGE, text: 'currency: EUR' },
  { route: SECRET_PAGE, text: 'password:', needs: 'edit' },
  { route: SERVICE_PAGE, text: 'app=web' },
  { route: 'search?namespace=shop&q=checkout', text: 'ReplicaSet' },
  { route: 'apply', text: 'Review changes' },
  { route: 'history', text: 'created Deployment checkout' },
  { route: 'history?resource=secrets&ns=shop&name=database', text: 'password:', needs: 'edit' },
];
