# helm install edgesdk deploy/helm/edgesdk -f deploy/helm/example-fleet.yaml
# Replace the image and the cameras. deploy/helm/edgesdk/values.yaml lists the other values.
image: localhost/edgesdk:1

fleet: |
  [streams.people]
  count = 2
  fps = 2
  app = "people.py:people"
  needs = { cpu = 0.3, memory = 0.2 }

  [streams.people.cameras]
  door = "rtsp://viewer:password@192.0.2.10/stream"
  yard = "rtsp://viewer:password@192.0.2.11/stream"

  [machines.small]
  existing = true
  limit = 4
  capacity = { cpu = 1, memory = 2 }

files:
  people.py: |
    import edgesdk as edge

    @edge.app(deadline="2s")
    def people(camera: edge.Camera):
        tracks = camera.detect("detect, has class person", classes=["person"], score=0.5).track()
        return {"tracks": tracks, "count": tracks.count()}
