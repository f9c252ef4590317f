replicas: 2
greeting: hello
minReadySeconds: 0
