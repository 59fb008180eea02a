#!/bin/sh
# Installs Intel's OpenCL drivers on Debian 13, which has none, or Debian 12, whose own is too old.
# Release 26.27 supports Gen12 graphics and newer, and the legacy release Gen8 to Gen11. Debian 12's
# C library is too old for 26.27, so it gets 24.52, which lacks Panther Lake and Wildcat Lake.
set -eu

runtime=https://github.com/intel/compute-runtime/releases/download
compiler=https://github.com/intel/intel-graphics-compiler/releases/download
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT

download() {
    file="$folder/${1##*/}"
    python3 -c 'import sys, urllib.request; urllib.request.urlretrieve(*sys.argv[1:])' "$1" "$file"
    echo "$2  $file" | sha256sum -c
}

. /etc/os-release
if [ "$VERSION_CODENAME" = bookworm ]; then
    download $runtime/24.52.32224.5/libigdgmm12_22.5.5_amd64.deb \
        dc9a2db05b066bdad2a9208af6f59bc8bb5ffddb1b0fc298d21797c3e034b64a
    download $runtime/24.52.32224.5/intel-opencl-icd_24.52.32224.5_amd64.deb \
        9a93bca10c4baafc9601142542784298cb40b2b5dbe62ed50352fc75ab90b9a4
    download $compiler/v2.5.6/intel-igc-core-2_2.5.6+18417_amd64.deb \
        764fcef49713bd9c25b7b005cf0400dd50fc2dd3142a88ceb7af8fc4cc748c91
    download $compiler/v2.5.6/intel-igc-opencl-2_2.5.6+18417_amd64.deb \
        2db57b56851bb3cf554611b8807888a0e58779162e757c1f848f64061e5857e0
else
    download $runtime/26.27.39122.11/libigdgmm12_22.10.0_amd64.deb \
        6031a63d6e8a12ce61c14efc15f2c8e727061286e3820b8594e6d00615e04d54
    download $runtime/26.27.39122.11/intel-opencl-icd_26.27.39122.11-0_amd64.deb \
        6e447a783c99fb5634df298c135a81165be07db98672df96cdf413d22f3e6ac4
    download $compiler/v2.38.2/intel-igc-core-2_2.38.2+22051_amd64.deb \
        3dbcbe4e716d62e9bd43a4a476d724cf772b4581dbcdd096d70df382e7ccad7e
    download $compiler/v2.38.2/intel-igc-opencl-2_2.38.2+22051_amd64.deb \
        e265d191590efd5491bfbbd148c144fdd40aea51e0b57f8651130d2da20b8186
fi

download $runtime/24.35.30872.36/intel-opencl-icd-legacy1_24.35.30872.36_amd64.deb \
    bbe71e4f414259e06a10cde72c29a2bd78d41b2bb2f6f8463b1806797fe66e85
download $compiler/igc-1.0.17537.24/intel-igc-core_1.0.17537.24_amd64.deb \
    c1e1ecdfe2064c047c552651cfdcdafc504f2033afafba65654338b880048b67
download $compiler/igc-1.0.17537.24/intel-igc-opencl_1.0.17537.24_amd64.deb \
    dd016400f87fa2b6a9fa9fbcca7eb4a2629174a29de679709f9bec5cede88b0e

apt-get install -y --no-install-recommends ocl-icd-libopencl1 "$folder"/*.deb
