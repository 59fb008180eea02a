#!/bin/sh
# Checks the C library and the kernels, one command per check. Needs Debian's cmake clang
# spin musl-tools gcc-aarch64-linux-gnu gcc-arm-linux-gnueabihf qemu-user-static; the client
# also needs libssl-dev, openssl, python3 and micromamba.
#
#   check.sh compilers     gcc, clang and musl-gcc, warnings are errors; all tests under each
#   check.sh sanitizers    all tests under ASan + UBSan, and under TSan
#   check.sh cross         aarch64 and armhf, all tests under qemu (which proves code generation and
#                          layout, not memory ordering: qemu on x86-64 reorders as x86-64 does)
#   check.sh client [V...] libedgesdk_client and its programs in $BUILD/client-V, and their tests. V:
#                          openssl, mbedtls (both ASan + UBSan), tsan, small (Mbed TLS, static),
#                          aarch64, armhf (both static). Downloads the TLS libraries into $BUILD
#   check.sh spin          the models, and that they notice each weakened ordering site
#   check.sh mutants       each ordering site weakened: a test or a model has to notice
#   check.sh fuzz [S]      each fuzzer for S seconds (default 20; the kernels' for 2/5 of that, the
#                          client's for 1/5), two at a time
#   check.sh soak          the tests with their full counts
#   check.sh all           everything but soak
#
# BUILD is where to build (default native/build-check); TESTS limits ctest (a regular expression).
set -eu
native=$(cd "$(dirname "$0")" && pwd)
build=$(realpath -m "${BUILD:-$native/build-check}")
clang=${CLANG:-$(command -v clang || command -v clang-14)}

# NAME OPTION...: builds, then runs the tests.
tested() {
    name=$1
    shift
    cmake -S "$native" -B "$build/$name" "$@" >/dev/null
    cmake --build "$build/$name" --parallel "$(nproc)" | grep -iE 'warning|error' || true
    cmake --build "$build/$name" >/dev/null
    echo "== $name"
    rm -f "$build/$name/Testing/Temporary/LastTestsFailed.log" # ctest keeps that of an earlier run
    (cd "$build/$name" && ctest --output-on-failure -R "${TESTS:-.}" | tail -n 25)
    (cd "$build/$name" && ctest -N -R "${TESTS:-.}" | grep -q 'Total Tests: [1-9]')
    ! grep -q . "$build/$name/Testing/Temporary/LastTestsFailed.log" 2>/dev/null
}

compilers() {
    tested gcc -DCMAKE_C_COMPILER=gcc
    tested clang -DCMAKE_C_COMPILER="$clang"
    tested musl -DCMAKE_C_COMPILER=musl-gcc
}

sanitizers() {
    tested asan -DEDGE_SANITIZE=address,undefined
    tested tsan -DEDGE_SANITIZE=thread
}

cross() {
    for machine in aarch64 armhf; do
        tested "$machine" -DCMAKE_TOOLCHAIN_FILE="$native/cmake/$machine-linux.cmake"
    done
}

fetch_mbedtls() (
    flock 9
    [ -f "$build/mbedtls/lib/libmbedtls.a" ] ||
        micromamba create -q -y -p "$build/mbedtls" -c conda-forge 'mbedtls=3.6'
) 9>"$build/mbedtls.lock"

# Unpacks Debian's OpenSSL for ARM, with package lists of its own: the machine's stay as they are.
fetch_openssl() (
    flock 9
    [ ! -f "$build/sysroot/complete" ] || exit 0
    mkdir -p "$build/sysroot/apt/lists/partial"
    cd "$build/sysroot/apt"
    touch status
    set -- -qq -o Dir::State::Lists="$PWD/lists" -o Dir::State::status="$PWD/status" \
        -o Dir::Cache="$PWD" -o APT::Architecture=arm64 -o APT::Architectures=arm64,armhf \
        -o Acquire::Languages=none -o APT::Sandbox::User="$(id -un)"
    apt-get "$@" update
    apt-get "$@" download libssl-dev:arm64 libssl-dev:armhf
    for package in ./*.deb; do
        dpkg-deb -x "$package" ..
    done
    cd ..
    rm -r apt
    touch complete
) 9>"$build/sysroot.lock"

# VARIANT: builds the client's programs and runs its tests.
client_variant() {
    folder=$build/client-$1
    case $1 in
    openssl) set -- -DEDGE_CLIENT=openssl -DEDGE_SANITIZE=address,undefined ;;
    tsan) set -- -DEDGE_CLIENT=openssl -DEDGE_SANITIZE=thread ;;
    mbedtls)
        fetch_mbedtls
        set -- -DEDGE_CLIENT=mbedtls -DCMAKE_PREFIX_PATH="$build/mbedtls" \
            -DEDGE_SANITIZE=address,undefined
        ;;
    small)
        fetch_mbedtls
        set -- -DEDGE_CLIENT=mbedtls -DCMAKE_PREFIX_PATH="$build/mbedtls" \
            -DEDGE_CLIENT_STATIC_TLS=ON -DCMAKE_BUILD_TYPE=MinSizeRel -DCMAKE_EXE_LINKER_FLAGS=-s
        ;;
    aarch64 | armhf)
        fetch_openssl
        [ "$1" = armhf ] && triplet=arm-linux-gnueabihf || triplet=aarch64-linux-gnu
        usr=$build/sysroot/usr
        set -- -DEDGE_CLIENT=openssl -DCMAKE_TOOLCHAIN_FILE="$native/cmake/$1-linux.cmake" \
            -DCMAKE_EXE_LINKER_FLAGS=-static -DCMAKE_C_FLAGS="-isystem $usr/include/$triplet" \
            -DOPENSSL_INCLUDE_DIR="$usr/include" -DOPENSSL_SSL_LIBRARY="$usr/lib/$triplet/libssl.a" \
            -DOPENSSL_CRYPTO_LIBRARY="$usr/lib/$triplet/libcrypto.a"
        ;;
    *) echo "check.sh client: unknown variant $1" && exit 2 ;;
    esac
    cmake -S "$native" -B "$folder" -DCMAKE_C_FLAGS_RELWITHDEBINFO='-O1 -g1' "$@"
    cmake --build "$folder" --parallel "$(nproc)" --target edge_client_programs
    cd "$folder/client/tests"
    ctest --output-on-failure --no-tests=error --parallel 2 -R "${TESTS:-.}"
}

# NAME: runs one fuzzer.
fuzzer() {
    # The kernels' tests run the same cases from random seeds, and the client's parsers are small.
    case $1 in
    kernels) limit=$(((seconds * 2 + 4) / 5)) ;;
    client_*) limit=$(((seconds + 4) / 5)) ;;
    *) limit=$seconds ;;
    esac
    # New finds go to the build folder; the corpus in the repository is read.
    mkdir -p "$build/fuzz/corpus/$1"
    "$build/fuzz/fuzz/$1_fuzz" -max_total_time="$limit" -artifact_prefix="$build/fuzz/$1-" \
        "$build/fuzz/corpus/$1" "$native/fuzz/$1_corpus"
}

# FUNCTION ARGUMENT...: calls the function for each argument, two at a time and each with a log.
# Whichever of the two workers creates an argument's folder first runs it.
in_pairs() {
    function=$1
    shift
    logs=$build/logs/$function
    rm -rf "$logs"
    mkdir -p "$logs"
    for _ in 1 2; do
        for argument; do
            mkdir "$logs/$argument" 2>/dev/null || continue
            "$function" "$argument" >"$logs/$argument/log" 2>&1 & # in a condition, -e would not apply
            if wait $!; then touch "$logs/$argument/passed"; fi
        done &
    done
    wait
    for argument; do
        echo "== $function $argument"
        [ -f "$logs/$argument/passed" ] || { tail -n 60 "$logs/$argument/log" && exit 1; }
        grep -E '^Done|tests passed' "$logs/$argument/log"
    done
}

client() {
    [ $# -gt 0 ] || set -- openssl aarch64 mbedtls tsan small armhf
    in_pairs client_variant "$@"
}

fuzz() {
    seconds=${1:-20}
    cmake -S "$native" -B "$build/fuzz" -DCMAKE_C_COMPILER="$clang" -DEDGE_BUILD_FUZZ=ON \
        -DEDGE_BUILD_TESTS=OFF >/dev/null
    cmake --build "$build/fuzz" --parallel "$(nproc)" >/dev/null
    # shellcheck disable=SC2046
    in_pairs fuzzer $(cd "$native/fuzz" && printf '%s\n' *_fuzz.c | sed 's/_fuzz\.c$//' | sort -r)
}

check=${1:-all}
[ $# -eq 0 ] || shift
case $check in
compilers | sanitizers | cross) "$check" ;;
spin) "$native/model/run.sh" ;;
mutants) python3 "$native/tests/mutants.py" "$@" ;;
client | fuzz) "$check" "$@" ;;
soak) EDGE_SOAK=1 tested soak -DCMAKE_BUILD_TYPE=RelWithDebInfo ;;
all)
    compilers
    sanitizers
    cross
    client
    "$native/model/run.sh"
    python3 "$native/tests/mutants.py"
    fuzz
    ;;
*)
    sed -n '2,/^set/s/^# \{0,1\}//p' "$0"
    exit 2
    ;;
esac
