# kubectl apply -k deploy/kubernetes
#
# Applications connect to trimq-namesrv:9876. Set your own image, storage class and resources in an overlay.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - namesrv.yaml
  - broker.yaml
configMapGenerator:
  - name: trimq
    files: [trimq-0.conf, trimq-1.conf, trimq-2.conf]
images:
  - name: trimq
    newTag: 0.5.0
