"""The manifests that run the nodes of `trimq init` as the pods of a StatefulSet.

A pod has a container for its name server and one for each replica group, so it is ready only when those replicas are.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass
from textwrap import indent
from typing import NamedTuple

from trimq.errors import BadRequest

__all__ = ["DATA", "Pods", "Replica"]

DATA = "/var/lib/trimq"
"""Where a pod mounts its volume."""
PODS = ("trimq-0", "trimq-1", "trimq-2")


class Replica(NamedTuple):
    """One replica group's share of each pod."""

    group: str
    file: str
    health_port: int


@dataclass(frozen=True, slots=True)
class Pods:
    """The three pods of a cluster. Raises `BadRequest` for an invalid namespace or image."""

    namespace: str
    image: str

    def __post_init__(self) -> None:
        if not re.fullmatch(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", self.namespace):
            raise BadRequest(f"{self.namespace!r} is not a namespace: use up to 63 lower-case letters, digits and -")
        if not re.fullmatch(r"[A-Za-z0-9][\w./:@-]*", self.image, re.ASCII):
            raise BadRequest(f"{self.image!r} is not the name of an image, such as registry.example/trimq:0.5.0")

    @property
    def hosts(self) -> list[str]:
        """The pods' names, which resolve in every namespace, whatever the cluster's domain is."""
        return [f"{pod}.trimq.{self.namespace}.svc" for pod in PODS]

    def files(self, name_server_port: int, replicas: Sequence[Replica]) -> dict[str, str]:
        """Return the files that go beside the nodes' directories, by name."""
        image = json.dumps(self.image)
        return {
            "kustomization.yaml": self._kustomization(name_server_port, replicas),
            "nodes.yaml": _nodes(image, name_server_port, replicas),
            "console.yaml": _console(image),
            "backup.yaml": _backup(image),
        }

    def _kustomization(self, name_server_port: int, replicas: Sequence[Replica]) -> str:
        files = ["ca/ca.pem"]
        for pod, host in zip(PODS, self.hosts, strict=True):
            files += [f"{pod}.{name}={host}/{name}" for name in ("namesrv.conf", *(each.file for each in replicas))]
            files += [f"{host}/{host}.pem", f"{host}/{host}.key"]
        listed = "\n".join(f"      - {each}" for each in files)
        return f"""\
# Apply this directory again after any change. The pods then restart one at a time.
# Before Kubernetes 1.37, first add the component on-delete: see "Kubernetes" in the upgrade notes.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
# The certificates name this namespace.
namespace: "{self.namespace}"
resources: [nodes.yaml, console.yaml, backup.yaml]
secretGenerator:
  - name: trimq
    files:
{listed}
  - name: trimq-admin
    envs: [admin.env]
# Applications take their environment from trimq-client, and mount trimq-ca at /etc/trimq.
configMapGenerator:
  - name: trimq-client
    options: {{disableNameSuffixHash: true}}
    literals:
      - NAMESRV_ADDR={";".join(f"{host}:{name_server_port}" for host in self.hosts)}
      - TRIMQ_CA=/etc/trimq/ca.pem
  - name: trimq-ca
    options: {{disableNameSuffixHash: true}}
    files: [ca/ca.pem]
"""


_POD = """\
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}"""
_UNPRIVILEGED = "securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}"


def _server(name: str, image: str, command: str, file: str) -> str:
    return f"""\
- name: {name}
  image: {image}
  workingDir: /etc/trimq
  command: [{command}, -c, $(POD_NAME).{file}]
  env:
    - name: POD_NAME
      valueFrom:
        fieldRef: {{fieldPath: metadata.name}}
  {_UNPRIVILEGED}
  volumeMounts:
    - {{name: data, mountPath: {DATA}}}
    - {{name: conf, mountPath: /etc/trimq}}"""


def _broker(image: str, replica: Replica) -> str:
    return f"""\
{_server(replica.group, image, "trimq-broker", replica.file)}
  # A long recovery is not a failure, so restart only a process that does not respond at all.
  startupProbe:
    httpGet: {{path: /livez, port: {replica.health_port}}}
    periodSeconds: 5
    failureThreshold: 360
  livenessProbe:
    httpGet: {{path: /livez, port: {replica.health_port}}}
    timeoutSeconds: 5
    failureThreshold: 6
  readinessProbe:
    httpGet: {{path: /readyz, port: {replica.health_port}}}
    periodSeconds: 5
    timeoutSeconds: 3
  resources:
    requests: {{cpu: "1", memory: 2Gi}}
    limits: {{memory: 2Gi}}"""


def _nodes(image: str, name_server_port: int, replicas: Sequence[Replica]) -> str:
    brokers = "\n".join(_broker(image, each) for each in replicas)
    return f"""\
apiVersion: v1
kind: Service
metadata:
  name: trimq
spec:
  clusterIP: None
  # Replicas have to find each other before any of them can be ready.
  publishNotReadyAddresses: true
  selector: {{app: trimq}}
  ports:
    - {{name: namesrv, port: {name_server_port}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: trimq
spec:
  serviceName: trimq
  replicas: {len(PODS)}
  # A new replica group forms only when all its members are up.
  podManagementPolicy: Parallel
  # Pods that are already down count only with the feature gate MaxUnavailableStatefulSet.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {{maxUnavailable: 1}}
  selector:
    matchLabels: {{app: trimq}}
  template:
    metadata:
      labels: {{app: trimq}}
    spec:
      # Time to transfer leadership and flush.
      terminationGracePeriodSeconds: 60
{indent(_POD, " " * 6)}
      # Two replicas on one machine would fail together.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{app: trimq}}
      containers:
{indent(brokers, " " * 8)}
{indent(_server("namesrv", image, "trimq-namesrv", "namesrv.conf"), " " * 8)}
          readinessProbe:
            tcpSocket: {{port: {name_server_port}}}
          livenessProbe:
            tcpSocket: {{port: {name_server_port}}}
            failureThreshold: 6
          resources:
            requests: {{cpu: 100m, memory: 512Mi}}
            limits: {{memory: 512Mi}}
      volumes:
        - name: conf
          secret: {{secretName: trimq, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata: {{name: data}}
      spec:
        # Add the storageClassName of fast disks with ext4 or XFS, unless they are the default.
        accessModes: [ReadWriteOnce]
        resources:
          requests: {{storage: 20Gi}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: trimq
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{app: trimq}}
"""


def _admin(image: str) -> str:
    """Return the end of a list of containers: one that is logged in as the admin, and has the backups."""
    return f"""\
    image: {image}
    workingDir: /backups
    envFrom:
      - configMapRef: {{name: trimq-client}}
      - secretRef: {{name: trimq-admin}}
    {_UNPRIVILEGED}
    resources:
      requests: {{cpu: 10m, memory: 128Mi}}
      limits: {{memory: 1Gi}}
    volumeMounts:
      - {{name: ca, mountPath: /etc/trimq}}
      - {{name: backups, mountPath: /backups}}
volumes:
  - name: ca
    configMap: {{name: trimq-ca}}
  - name: backups
    persistentVolumeClaim: {{claimName: trimq-backups}}"""


def _console(image: str) -> str:
    return f"""\
# The console listens on loopback, for `kubectl port-forward`. `kubectl exec` runs commands as the admin.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: trimq-console
spec:
  strategy: {{type: Recreate}}
  selector:
    matchLabels: {{app: trimq-console}}
  template:
    metadata:
      labels: {{app: trimq-console}}
      annotations: {{kubectl.kubernetes.io/default-container: admin}}
    spec:
      terminationGracePeriodSeconds: 2
{indent(_POD, " " * 6)}
      containers:
        - name: console
          image: {image}
          command: [trimq, console]
          envFrom:
            - configMapRef: {{name: trimq-client}}
          {_UNPRIVILEGED}
          resources:
            requests: {{cpu: 100m, memory: 256Mi}}
            limits: {{memory: 1Gi}}
          volumeMounts:
            - {{name: ca, mountPath: /etc/trimq}}
        - name: admin
          command: [sleep, infinity]
{indent(_admin(image), " " * 6)}
"""


def _backup(image: str) -> str:
    return f"""\
# A full backup every night. Older ones are deleted only after it has succeeded, and two are kept.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: trimq-backup
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A job that hangs must not block the next one.
      activeDeadlineSeconds: 72000
      template:
        spec:
          restartPolicy: OnFailure
{indent(_POD, " " * 10)}
          # The console's pod has the same volume, which only one machine can mount.
          affinity:
            podAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector:
                    matchLabels: {{app: trimq-console}}
          containers:
            - name: backup
              command:
                - sh
                - -ec
                - |
                  rm -rf unfinished
                  trimq backup unfinished --accounts
                  mv unfinished "backup-$(date -u +%Y-%m-%dT%H%M%S)"
                  ls -d backup-* | head -n -2 | xargs rm -rf
{indent(_admin(image), " " * 10)}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: trimq-backups
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {{storage: 60Gi}}
"""
