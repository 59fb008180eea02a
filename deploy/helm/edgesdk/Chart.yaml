apiVersion: v2
name: edgesdk
description: Runs an edgesdk fleet. A manager plans the streams and starts agent pods as Jobs.
type: application
version: 0.1.0
appVersion: "0.1.0"
kubeVersion: ">=1.27.0-0"
