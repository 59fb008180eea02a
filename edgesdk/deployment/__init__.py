"""Deploys applications to the cameras that a cluster's nodes already have.

```python
from edgesdk import deployment

cluster = deployment.connect("site/operator.bundle")
report = deployment.deploy(cluster, "people.py:people", cameras=["door*"])
```

The functions here run on the administrator's machine, print nothing and return data. A node's
side is in :mod:`edgesdk.deployment.service`.
"""

from edgesdk.deployment.camera_search import list_cameras
from edgesdk.deployment.documents import (
    ApplicationsReport,
    ApplicationStatus,
    CamerasReport,
    DeploymentReport,
    NodeOutcome,
)
from edgesdk.deployment.rollout import deploy, preview, rollback, undeploy
from edgesdk.deployment.survey import connect, list_applications

__all__ = [
    "ApplicationStatus",
    "ApplicationsReport",
    "CamerasReport",
    "DeploymentReport",
    "NodeOutcome",
    "connect",
    "deploy",
    "list_applications",
    "list_cameras",
    "preview",
    "rollback",
    "undeploy",
]
