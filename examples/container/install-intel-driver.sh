#!/bin/sh
# Installs Intel's OpenCL drivers on Debian 12, whose own is too old for the N150 and Core Ultra.
# Release 24.52 supports Gen12 graphics and newer, and the legacy release Gen8 to Gen11.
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

download $runtime/24.52.32224.5/libigdgmm12_22.5.5_amd64.deb \
    dc9a2db05b066bdad2a9208af6f59bc8bb5ffddb1b0fc298d21797c3e034b64a
download $runtime/24.52.32224.5/intel-opencl-icd_24.52.32224.5_amd64.deb \
    9a93bca10c4baafc9601142542784298cb40b2b5dbe62ed50352fc75ab90b9a4
download $compiler/v2.5.6/intel-igc-core-2_2.5.6+18417_amd64.deb \
    764fcef49713bd9c25b7b005cf0400dd50fc2dd3142a88ceb7af8fc4cc748c91
download $compiler/v2.5.6/intel-igc-opencl-2_2.5.6+18417_amd64.deb \
    2db57b56851bb3cf554611b8807888a0e58779162e757c1f848f64061e5857e0

download $runtime/24.35.30872.36/intel-opencl-icd-legacy1_24.35.30872.36_amd64.deb \
    bbe71e4f414259e06a10cde72c29a2bd78d41b2bb2f6f8463b1806797fe66e85
download $compiler/igc-1.0.17537.24/intel-igc-core_1.0.17537.24_amd64.deb \
    c1e1ecdfe2064c047c552651cfdcdafc504f2033afafba65654338b880048b67
download $compiler/igc-1.0.17537.24/intel-igc-opencl_1.0.17537.24_amd64.deb \
    dd016400f87fa2b6a9fa9fbcca7eb4a2629174a29de679709f9bec5cede88b0e

apt-get install -y --no-install-recommends ocl-icd-libopencl1 "$folder"/*.deb
