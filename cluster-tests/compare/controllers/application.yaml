# Several controllers at work on one application.

rollout-behind-a-service:
  steps:
  - create:
    - {kind: Deployment, name: web, spec: {replicas: 2}}
    - {kind: Service, name: web, spec: {selector: {app: web}, ports: [{port: 80}]}}
  - {evict: Pod web-r1-* first}
  - {patch: Deployment web, image: v2, hold: [{select: Pod ready live, atLeast: 2}]}
