# kubectl apply -k deploy/kubernetes
#
# This cluster has no accounts and no TLS. For production, use `trimq init --kubernetes`.
# Applications connect to trimq-namesrv:9876. Set your own image, storage class and resources in an overlay.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - namesrv.yaml
  - broker.yaml
configMapGenerator:
  - name: trimq
    files: [trimq-0.conf, trimq-1.conf, trimq-2.conf]
  - name: trimq-client
    options: {disableNameSuffixHash: true}
    literals: [NAMESRV_ADDR=trimq-namesrv:9876]
images:
  - name: trimq
    newTag: 0.5.0
