# The guestbook of the Kubernetes tutorials, in namespace default.
apiVersion: apps/v1
kind: Deployment
metadata: {name: redis-leader, labels: {app: redis, role: leader, tier: backend}}
spec:
  replicas: 1
  selector: {matchLabels: {app: redis, role: leader}}
  template:
    metadata: {labels: {app: redis, role: leader, tier: backend}}
    spec:
      containers:
      - name: leader
        image: example.com/redis:1.0.0
        command: [sleep, "3600"]
        resources: {requests: {cpu: 20m, memory: 16Mi}}
        ports: [{containerPort: 6379}]
---
apiVersion: v1
kind: Service
metadata: {name: redis-leader, labels: {app: redis, role: leader, tier: backend}}
spec:
  selector: {app: redis, role: leader, tier: backend}
  ports: [{port: 6379, targetPort: 6379}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: redis-follower, labels: {app: redis, role: follower, tier: backend}}
spec:
  replicas: 2
  selector: {matchLabels: {app: redis, role: follower}}
  template:
    metadata: {labels: {app: redis, role: follower, tier: backend}}
    spec:
      containers:
      - name: follower
        image: example.com/redis-follower:1.0.0
        command: [sleep, "3600"]
        resources: {requests: {cpu: 20m, memory: 16Mi}}
        ports: [{containerPort: 6379}]
---
apiVersion: v1
kind: Service
metadata: {name: redis-follower, labels: {app: redis, role: follower, tier: backend}}
spec:
  selector: {app: redis, role: follower, tier: backend}
  ports: [{port: 6379}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: frontend}
spec:
  replicas: 3
  selector: {matchLabels: {app: guestbook, tier: frontend}}
  template:
    metadata: {labels: {app: guestbook, tier: frontend}}
    spec:
      containers:
      - name: php-redis
        image: example.com/guestbook-frontend:v1.0.0
        command: [sleep, "3600"]
        env: [{name: GET_HOSTS_FROM, value: dns}]
        resources: {requests: {cpu: 20m, memory: 16Mi}}
        ports: [{containerPort: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: frontend, labels: {app: guestbook, tier: frontend}}
spec:
  type: LoadBalancer
  selector: {app: guestbook, tier: frontend}
  ports: [{port: 80}]
