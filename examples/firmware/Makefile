# Needs libedgesdk installed where pkg-config finds it: cmake --install, then PKG_CONFIG_PATH.
# Cross: make CC=aarch64-linux-gnu-gcc PKG_CONFIG_PATH=...; static: make STATIC=1.
# With libedgesdk_client: `make edge_detect`, and `make CLIENT=1` for a camera that can offload.
CFLAGS ?= -O2 -Wall -Wextra -Wpedantic -Werror
KERNELS ?= ../../native/kernels
compile = $(CC) -std=c11 -D_GNU_SOURCE $(CFLAGS) $(if $(STATIC),-static) -o $@ $(filter %.c,$^)
flags = $(shell pkg-config $(if $(STATIC),--static) --cflags --libs $(1)) $(LDFLAGS)

ifdef CLIENT
tracker := $(addprefix $(KERNELS)/src/,assignment.c association.c filter.c place.c similarity.c tracker.c)
camera: camera.c capture.c capture.h offload.c offload.h $(tracker)
	$(compile) -DWITH_CLIENT -I$(KERNELS)/include $(call flags,edgesdk-client) -lm
else
camera: camera.c capture.c capture.h offload.h
	$(compile) $(call flags,edgesdk)
endif

edge_detect: detect.c
	$(compile) $(call flags,edgesdk-client)

clean:
	rm -f camera edge_detect

.PHONY: clean
