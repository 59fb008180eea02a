# Required: your image, built from examples/container/Containerfile.
image: ""
imagePullSecrets: []  # such as [{name: registry}]

# The plan file, as TOML text. Without it, no manager runs. It is stored in a Secret.
fleet: ""
# Applications, their modules, profiles and model cards, as file name: text. Also in the Secret.
files: {}
# The spending limit in US dollars. Required if a machine type has a price.
budget: null

# Scripts need deploy/seccomp/edgesdk-scripts.json in the kubelet's seccomp folder, and its name here.
seccompProfile: ""

# Added to the manager, the portal and every agent, such as for a volume with your own models.
env: []
volumes: []
volumeMounts: []

manager:
  periodSeconds: 10  # between checks of the fleet
  # Holds the CA, the spending record and the results. It is kept when the release is uninstalled.
  storage: {size: 10Gi, className: null}
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  nodeSelector: {}
  tolerations: []

agents:
  leaseSeconds: 900  # an agent exits after this long without its manager
  graceSeconds: 120  # for an evicted pod to hand over its streams
  startSeconds: 1800  # for a pending pod to start
  pod: {}  # merged into the PodSpec
  container: {}  # merged into the agent's Container
  config: {}  # merged into the agent's configuration file, such as {node: {decode: auto}}

portal:
  enabled: false
  # [machines] tables as in a plan file. Jobs that do not fit in the portal's pod run as agent pods.
  machines: ""
  budget: null  # US dollars per 30 days; required if one of these types has a price
  args: []  # further options of `edgesdk portal`
  storage: {size: 10Gi, className: null}
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {cpu: "1", memory: 2Gi}  # the room for jobs in its own pod
  nodeSelector: {}
  tolerations: []
