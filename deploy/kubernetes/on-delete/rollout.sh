#!/bin/sh
# Restarts the pods that `kubectl apply` has left outdated: the name servers, then the brokers.
# Usage: rollout.sh [NAMESPACE]      It can be interrupted and run again.
#
# It evicts pods, so their disruption budgets apply: while one is down or catching up, no healthy one is taken.
set -eu
namespace=${1:-$(kubectl config view --minify -o 'jsonpath={..namespace}')}
namespace=${namespace:-default}

get() { kubectl --namespace "$namespace" get "$@"; }
field() { get statefulset "$1" -o "jsonpath={$2}"; }

# In the manifests of `trimq init`, the name servers run in the brokers' pods.
namesrv=$(get statefulset trimq-namesrv --ignore-not-found -o name)

for name in ${namesrv:+trimq-namesrv} trimq; do
  while :; do
    generation=$(field "$name" .metadata.generation)
    observed=$(field "$name" .status.observedGeneration)
    revision=$(field "$name" .status.updateRevision)
    outdated=$(get pods -l "app=$name,controller-revision-hash!=$revision" -o 'jsonpath={.items[*].metadata.name}')
    wanted=$(field "$name" .spec.replicas)
    ready=$(field "$name" .status.readyReplicas)
    echo "$name: ${ready:-0} of $wanted ready; outdated: ${outdated:-none}"
    if [ "$generation" = "$observed" ]; then
      if [ -z "$outdated" ] && [ "${ready:-0}" = "$wanted" ]; then break; fi
      for pod in $outdated; do
        # A refusal by the budget is expected, and kubectl prints it.
        printf '{"apiVersion":"policy/v1","kind":"Eviction","metadata":{"name":"%s"}}' "$pod" |
          kubectl create --raw "/api/v1/namespaces/$namespace/pods/$pod/eviction" -f - >/dev/null || true
      done
    fi
    sleep 5
  done
done
