# Needs libedgesdk installed where pkg-config finds it: cmake --install, then PKG_CONFIG_PATH.
# Cross: make CC=aarch64-linux-gnu-gcc PKG_CONFIG_PATH=... RPATH=; static: make STATIC=1.
# With libedgesdk_client: `make edge_detect`, and `make CLIENT=1` for a camera that can offload.
CFLAGS ?= -O2 -Wall -Wextra -Wpedantic
# Where the programs look for the shared libraries, which may be in a private prefix.
RPATH ?= $(shell pkg-config --variable=libdir edgesdk)

linkage = $(if $(STATIC),-static,$(if $(RPATH),-Xlinker -rpath=$(RPATH)))
compile = $(CC) -std=c11 -D_GNU_SOURCE $(CFLAGS) $(linkage) -o $@ $(filter %.c,$^)
flags = $(shell pkg-config $(if $(STATIC),--static) --cflags --libs $(1)) $(LDFLAGS)

ifdef CLIENT
camera: camera.c capture.c capture.h mock_detector.h offload.c offload.h
	$(compile) -DWITH_CLIENT $(call flags,edgesdk-client edgesdk-tracker)
else
camera: camera.c capture.c capture.h mock_detector.h offload.h
	$(compile) $(call flags,edgesdk)
endif

edge_detect: detect.c
	$(compile) $(call flags,edgesdk-client)

clean:
	rm -f camera edge_detect

.PHONY: clean
