apiVersion: v1
kind: Pod
metadata:
  name: plain
  labels: {app: web}
spec:
  containers: [{name: web, image: nginx}]
---
apiVersion: v1
kind: Pod
metadata: {name: process}
spec:
  restartPolicy: OnFailure
  terminationGracePeriodSeconds: 20
  activeDeadlineSeconds: 600
  imagePullSecrets: [{name: registry}]
  automountServiceAccountToken: false
  enableServiceLinks: false
  containers:
    - name: web
      image: example.com/web:1.2
      imagePullPolicy: Never
      command: [/bin/web]
      args: [--verbose]
      workingDir: /srv
      stdin: true
      stdinOnce: true
      tty: true
      terminationMessagePath: /tmp/end
      terminationMessagePolicy: FallbackToLogsOnError
      ports:
        - {name: http, containerPort: 80, hostPort: 8080, hostIP: 192.0.2.7, protocol: TCP}
        - {name: dns, containerPort: 53, protocol: UDP}
---
apiVersion: v1
kind: Pod
metadata: {name: environment}
spec:
  containers:
    - name: web
      image: web:1
      env:
        - {name: PLAIN, value: text}
        - {name: FIELD, valueFrom: {fieldRef: {apiVersion: v1, fieldPath: metadata.name}}}
        - {name: LABEL, valueFrom: {fieldRef: {fieldPath: "metadata.labels['app']"}}}
        - {name: MEMORY, valueFrom: {resourceFieldRef: {containerName: web, resource: limits.memory, divisor: 1Mi}}}
        - {name: SETTING, valueFrom: {configMapKeyRef: {name: settings, key: level, optional: true}}}
        - {name: PASSWORD, valueFrom: {secretKeyRef: {name: login, key: password}}}
      envFrom:
        - {prefix: APP_, configMapRef: {name: settings, optional: true}}
        - {secretRef: {name: login}}
---
apiVersion: v1
kind: Pod
metadata: {name: probes}
spec:
  readinessGates: [{conditionType: example.com/ready}]
  initContainers:
    - {name: prepare, image: "prepare:1"}
    - name: sidecar
      image: proxy:1
      restartPolicy: Always
      startupProbe: {exec: {command: [check]}, failureThreshold: 30}
      lifecycle: {preStop: {sleep: {seconds: 5}}}
  containers:
    - name: web
      image: web:1
      livenessProbe:
        httpGet: {path: /healthz, port: http, host: localhost, scheme: HTTPS, httpHeaders: [{name: X-Probe, value: live}]}
        initialDelaySeconds: 3
        timeoutSeconds: 2
        periodSeconds: 5
        successThreshold: 1
        terminationGracePeriodSeconds: 10
      readinessProbe: {tcpSocket: {port: 80}, successThreshold: 2}
      startupProbe: {grpc: {port: 9000, service: health}}
      lifecycle:
        postStart: {exec: {command: [warm]}}
        preStop: {httpGet: {port: 80}}
---
apiVersion: v1
kind: Pod
metadata: {name: resources}
spec:
  resources: {requests: {cpu: "2"}, limits: {cpu: "4", memory: 2Gi}}
  resourceClaims: [{name: gpu, resourceClaimName: shared}, {name: card, resourceClaimTemplateName: cards}]
  containers:
    - name: web
      image: web:1
      resources:
        requests: {cpu: 250m, memory: 64Mi, ephemeral-storage: 1Gi, example.com/card: "1"}
        limits: {cpu: "1", memory: 128Mi, example.com/card: "1"}
        claims: [{name: gpu, request: first}]
      resizePolicy: [{resourceName: cpu, restartPolicy: NotRequired}, {resourceName: memory, restartPolicy: RestartContainer}]
---
apiVersion: v1
kind: Pod
metadata: {name: guaranteed}
spec:
  priorityClassName: important
  runtimeClassName: sandbox
  containers:
    - name: web
      image: web:1
      resources: {limits: {cpu: "1", memory: 128Mi, hugepages-2Mi: 4Mi}}
---
apiVersion: v1
kind: Pod
metadata: {name: security}
spec:
  os: {name: linux}
  serviceAccountName: default
  shareProcessNamespace: true
  hostUsers: false
  securityContext:
    runAsUser: 1000
    runAsGroup: 1000
    runAsNonRoot: true
    fsGroup: 2000
    fsGroupChangePolicy: OnRootMismatch
    supplementalGroups: [3000]
    supplementalGroupsPolicy: Strict
    seLinuxOptions: {user: system_u, level: "s0:c1"}
    seLinuxChangePolicy: Recursive
    seccompProfile: {type: Localhost, localhostProfile: profiles/web.json}
    appArmorProfile: {type: Localhost, localhostProfile: web}
    sysctls: [{name: net.ipv4.ip_local_port_range, value: 1024 65535}, {name: kernel.shm_rmid_forced, value: "1"}]
  containers:
    - name: web
      image: web:1
      securityContext:
        runAsUser: 1001
        runAsGroup: 1001
        privileged: false
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        procMount: Unmasked
        capabilities: {add: [NET_BIND_SERVICE], drop: [ALL]}
        seccompProfile: {type: RuntimeDefault}
        appArmorProfile: {type: RuntimeDefault}
---
apiVersion: v1
kind: Pod
metadata: {name: windows}
spec:
  os: {name: windows}
  hostNetwork: true
  securityContext:
    windowsOptions: {hostProcess: true, runAsUserName: 'NT AUTHORITY\SYSTEM', gmsaCredentialSpecName: web, gmsaCredentialSpec: "{}"}
  containers:
    - {name: web, image: "web:1", securityContext: {windowsOptions: {hostProcess: true}}}
---
apiVersion: v1
kind: Pod
metadata: {name: network}
spec:
  hostNetwork: true
  hostPID: true
  hostIPC: true
  hostname: web
  subdomain: shop
  setHostnameAsFQDN: false
  dnsPolicy: None
  dnsConfig: {nameservers: [192.0.2.53], searches: [example.com], options: [{name: ndots, value: "2"}]}
  hostAliases: [{ip: 192.0.2.9, hostnames: [db.example.com]}]
  containers:
    - {name: web, image: "web:1", ports: [{containerPort: 80}, {containerPort: 443, hostPort: 443}]}
---
apiVersion: v1
kind: Pod
metadata: {name: placement, labels: {app: web, track: stable}}
spec:
  schedulerName: second
  schedulingGates: [{name: example.com/wait}]
  nodeSelector: {disk: fast}
  tolerations:
    - {key: dedicated, operator: Equal, value: web, effect: NoSchedule}
    - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 60}
  topologySpreadConstraints:
    - maxSkew: 1
      minDomains: 2
      topologyKey: topology.kubernetes.io/zone
      whenUnsatisfiable: DoNotSchedule
      labelSelector: {matchLabels: {app: web}}
      matchLabelKeys: [track]
      nodeAffinityPolicy: Honor
      nodeTaintsPolicy: Ignore
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms:
          - matchExpressions: [{key: zone, operator: In, values: [a]}, {key: cores, operator: Gt, values: ["4"]}]
            matchFields: [{key: metadata.name, operator: NotIn, values: [node-9]}]
      preferredDuringSchedulingIgnoredDuringExecution:
        - {weight: 10, preference: {matchExpressions: [{key: spot, operator: DoesNotExist}]}}
  containers: [{name: web, image: "web:1"}]
---
apiVersion: v1
kind: Pod
metadata: {name: affinity, labels: {app: web, track: stable, team: shop}}
spec:
  affinity:
    podAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: zone
          labelSelector: {matchExpressions: [{key: app, operator: In, values: [cache]}]}
          namespaces: [shop]
          namespaceSelector: {matchLabels: {team: shop}}
          matchLabelKeys: [track]
          mismatchLabelKeys: [team]
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - {weight: 50, podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: web}}}}
  containers: [{name: web, image: "web:1"}]
---
apiVersion: v1
kind: Pod
metadata: {name: mounts}
spec:
  volumes:
    - {name: scratch, emptyDir: {medium: Memory, sizeLimit: 1Gi}}
    - {name: host, hostPath: {path: /var/log, type: Directory}}
    - {name: disk, persistentVolumeClaim: {claimName: disk, readOnly: true}}
    - {name: inline, csi: {driver: disks.example.com, fsType: ext4, volumeAttributes: {size: small}, nodePublishSecretRef: {name: login}}}
    - name: temporary
      ephemeral:
        volumeClaimTemplate:
          metadata: {labels: {app: web}}
          spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
  containers:
    - name: web
      image: web:1
      securityContext: {privileged: true}
      volumeMounts:
        - {name: scratch, mountPath: /scratch, subPath: web/cache, mountPropagation: Bidirectional}
        - {name: host, mountPath: /logs, subPathExpr: $(POD), readOnly: true, recursiveReadOnly: IfPossible}
      volumeDevices: [{name: disk, devicePath: /dev/disk}]
---
apiVersion: v1
kind: Pod
metadata: {name: files}
spec:
  volumes:
    - {name: settings, configMap: {name: settings, defaultMode: 256, optional: true, items: [{key: level, path: etc/level, mode: 288}]}}
    - {name: login, secret: {secretName: login, defaultMode: 256, items: [{key: password, path: password}]}}
    - name: self
      downwardAPI:
        items:
          - {path: labels, fieldRef: {fieldPath: metadata.labels}, mode: 256}
          - {path: cpu, resourceFieldRef: {containerName: web, resource: limits.cpu, divisor: 1m}}
    - name: all
      projected:
        defaultMode: 256
        sources:
          - configMap: {name: settings, items: [{key: level, path: level}]}
          - secret: {name: login, items: [{key: password, path: password}]}
          - downwardAPI: {items: [{path: name, fieldRef: {fieldPath: metadata.name}}]}
          - serviceAccountToken: {audience: vault, expirationSeconds: 7200, path: token}
  containers: [{name: web, image: "web:1"}]
---
apiVersion: v1
kind: Pod
metadata: {name: network-disks}
spec:
  volumes:
    - {name: nfs, nfs: {server: files.example.com, path: /export, readOnly: true}}
    - name: iscsi
      iscsi: {targetPortal: "192.0.2.5:3260", iqn: "iqn.2001-04.com.example:disk", lun: 1, initiatorName: "iqn.2001-04.com.example:web", chapAuthSession: true, secretRef: {name: login}}
    - {name: fc, fc: {targetWWNs: [500a0982991b8dc5], lun: 2}}
    - {name: rbd, rbd: {monitors: ["192.0.2.5:6789"], image: disk}}
    - {name: cephfs, cephfs: {monitors: ["192.0.2.5:6789"], path: /export}}
    - {name: glusterfs, glusterfs: {endpoints: gluster, path: export}}
    - {name: flex, flexVolume: {driver: example.com/disk, options: {size: small}}}
    - {name: git, gitRepo: {repository: "https://example.com/web.git", directory: web}}
    - {name: quobyte, quobyte: {registry: "registry:7861", volume: disk}}
  containers: [{name: web, image: "web:1"}]
---
apiVersion: v1
kind: Pod
metadata: {name: cloud-disks}
spec:
  volumes:
    - {name: aws, awsElasticBlockStore: {volumeID: vol-1, partition: 1}}
    - {name: gce, gcePersistentDisk: {pdName: disk, partition: 1}}
    - {name: azure-disk, azureDisk: {diskName: disk, diskURI: "https://example.com/disk.vhd", cachingMode: ReadOnly}}
    - {name: azure-file, azureFile: {secretName: login, shareName: share}}
    - {name: cinder, cinder: {volumeID: disk, secretRef: {name: login}}}
    - {name: vsphere, vsphereVolume: {volumePath: disk.vmdk}}
    - {name: photon, photonPersistentDisk: {pdID: disk}}
    - {name: portworx, portworxVolume: {volumeID: disk}}
    - {name: scaleio, scaleIO: {gateway: "https://example.com", system: first, volumeName: disk, secretRef: {name: login}}}
    - {name: storageos, storageos: {volumeName: disk, volumeNamespace: shop}}
    - {name: flocker, flocker: {datasetName: disk}}
  containers: [{name: web, image: "web:1"}]
---
apiVersion: v1
kind: Pod
metadata:
  name: running
  annotations: {controller.kubernetes.io/pod-deletion-cost: "5"}
spec:
  nodeName: node-1
  restartPolicy: Never
  initContainers: [{name: prepare, image: "prepare:1"}]
  containers:
    - {name: web, image: "web:1", resources: {requests: {cpu: 100m, memory: 64Mi}, limits: {memory: 128Mi}}}
    - {name: proxy, image: "proxy:1"}
status:
  phase: Running
  observedGeneration: 1
  qosClass: Burstable
  hostIP: 192.0.2.7
  hostIPs: [{ip: 192.0.2.7}]
  podIP: 10.244.0.5
  podIPs: [{ip: 10.244.0.5}, {ip: "fd00::5"}]
  startTime: "2020-01-01T00:00:00Z"
  conditions: [{type: Ready, status: "False", reason: Starting, lastTransitionTime: "2020-01-01T00:00:00Z"}]
  initContainerStatuses:
    - {name: prepare, image: "prepare:1", imageID: "", ready: true, restartCount: 0, state: {terminated: {exitCode: 0, reason: Completed, startedAt: "2020-01-01T00:00:00Z", finishedAt: "2020-01-01T00:00:00Z"}}}
  containerStatuses:
    - {name: web, image: "web:1", imageID: web, ready: true, started: true, restartCount: 1, state: {running: {startedAt: "2020-01-01T00:00:00Z"}}, user: {linux: {uid: 1000, gid: 1000}}}
    - {name: proxy, image: "proxy:1", imageID: "", ready: false, restartCount: 0, state: {waiting: {reason: ErrImagePull}}}
