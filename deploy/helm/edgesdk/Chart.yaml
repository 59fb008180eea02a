apiVersion: v2
name: edgesdk
description: Runs an edgesdk fleet. A manager plans the streams and starts agent pods as Jobs.
type: application
# `python docs/tools/generate.py` copies both from the package; Helm reads no other file for them.
version: 0.12.0
appVersion: "0.12.0"
kubeVersion: ">=1.27.0-0"
