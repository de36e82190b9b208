# For clusters without the feature gate MaxUnavailableStatefulSet: list this folder under `components` in your overlay.
# `kubectl apply` then restarts no pod. Run rollout.sh after it, which never takes a healthy pod while another is down.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: StatefulSet, name: trimq|trimq-namesrv}
    # The null makes `kubectl apply` remove the server's default for rollingUpdate, which is invalid with OnDelete.
    patch: |
      - op: replace
        path: /spec/updateStrategy
        value: {type: OnDelete, rollingUpdate: null}
