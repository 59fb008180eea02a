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
#   check.sh cameras       the same for further variants: mipsel, mips and armv5 (Mbed TLS, under
#                          qemu), uclibc (with Linux 3.10's headers), openssl4 and mbedtls4. Needs
#                          Debian's cross compilers for these, and uclibc-source
#   check.sh spin          the models, and that they notice each weakened ordering site
#   check.sh mutants       each ordering site weakened: a test or a model has to notice
#   check.sh fuzz [S]      each fuzzer for S seconds (default 20; the kernels' for 2/5 of that, the
#                          client's for 1/5), two at a time
#   check.sh soak          the tests with their full counts
#   check.sh all           everything but cameras and soak
#
# BUILD is where to build (default native/build-check); TESTS limits ctest (a regular expression).
set -eu
native=$(cd "$(dirname "$0")" && pwd)
build=$(realpath -m "${BUILD:-$native/build-check}")
# Most checks need no clang, so its absence is an error only where it is called.
clang=${CLANG:-$(command -v clang || command -v clang-14 || echo clang)}

# NAME OPTION...: builds, then runs the tests.
tested() {
    name=$1
    shift
    cmake -S "$native" -B "$build/$name" -DEDGE_WERROR=ON "$@" >/dev/null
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

# NAME SPECIFICATION: installs a package of conda-forge in $build/NAME.
fetch_conda() (
    flock 9
    [ -d "$build/$1/conda-meta" ] || micromamba create -q -y -p "$build/$1" -c conda-forge "$2"
) 9>"$build/$1.lock"

# Unpacks the source of Debian 13's Mbed TLS, which has no binary for these CPUs.
fetch_mbedtls_source() (
    flock 9
    [ ! -d "$build/mbedtls-source" ] || exit 0
    mkdir -p "$build/apt/lists/partial"
    cd "$build/apt"
    touch status
    # shellcheck disable=SC2016
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' 'Label: Debian' | head -n 1)
    echo "deb-src [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror trixie main" >list
    set -- -qq -o Dir::State::Lists="$PWD/lists" -o Dir::State::status="$PWD/status" \
        -o Dir::Cache="$PWD" -o Dir::Etc::SourceList="$PWD/list" -o Dir::Etc::SourceParts=- \
        -o APT::Sandbox::User="$(id -un)"
    apt-get "$@" update
    apt-get "$@" source --download-only mbedtls
    mkdir source
    tar -xf mbedtls_*.orig.tar.bz2 --strip-components 1 -C source
    mv source ../mbedtls-source
    rm -r "$build/apt"
) 9>"$build/mbedtls-source.lock"

# FOLDER OPTION...: builds Mbed TLS with these options of CMake, and installs it in FOLDER.
build_mbedtls() {
    prefix=$1
    shift
    [ ! -f "$prefix/lib/libmbedtls.a" ] || return 0
    fetch_mbedtls_source
    cmake -S "$build/mbedtls-source" -B "$prefix/build" -DCMAKE_INSTALL_PREFIX="$prefix" \
        -DCMAKE_INSTALL_LIBDIR=lib -DCMAKE_BUILD_TYPE=MinSizeRel -DENABLE_TESTING=OFF \
        -DENABLE_PROGRAMS=OFF -DGEN_FILES=OFF -DMBEDTLS_FATAL_WARNINGS=OFF \
        -DCMAKE_POSITION_INDEPENDENT_CODE=ON "$@"
    cmake --build "$prefix/build" --target install
}

# Builds uClibc-ng for this machine with the headers of Linux 3.10, and a compiler that uses both.
build_uclibc() (
    root=$build/uclibc
    [ ! -f "$root/cc" ] || exit 0
    fetch_conda linux-3.10 kernel-headers_linux-64=3.10.0
    headers=$(echo "$build"/linux-3.10/*-conda-linux-gnu/sysroot/usr/include)
    rm -rf "$root"
    mkdir -p "$root/source"
    tar -xf /usr/src/uClibc-ng-*.tar.xz --strip-components 1 -C "$root/source"
    cd "$root/source"
    make ARCH=x86_64 defconfig
    cat >>.config <<END
KERNEL_HEADERS="$headers"
RUNTIME_PREFIX="/"
DEVEL_PREFIX="/usr/"
END
    printf '%s=y\n' UCLIBC_HAS_THREADS_NATIVE UCLIBC_HAS_WCHAR UCLIBC_USE_NETLINK DO_C99_MATH \
        UCLIBC_SUPPORT_AI_ADDRCONFIG UCLIBC_HAS_RESOLVER_SUPPORT UCLIBC_SUSV3_LEGACY >>.config
    make olddefconfig
    make PREFIX="$root" install
    # The unwinder of this machine's gcc calls a function of glibc, but nothing here unwinds.
    cat >"$root/cc" <<END
#!/bin/sh
exec gcc -Wl,--defsym=_dl_find_object=abort -nostdinc -isystem "$root/usr/include" -isystem "$headers" \\
    -isystem "$(gcc -print-file-name=include)" -B"$root/usr/lib" -L"$root/usr/lib" "\$@"
END
    chmod +x "$root/cc"
)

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
        fetch_conda mbedtls mbedtls=3.6
        set -- -DEDGE_CLIENT=mbedtls -DCMAKE_PREFIX_PATH="$build/mbedtls" \
            -DEDGE_SANITIZE=address,undefined
        ;;
    small)
        fetch_conda mbedtls mbedtls=3.6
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
    openssl4 | mbedtls4)
        fetch_conda "$1" "${1%4}=4"
        set -- -DEDGE_CLIENT="${1%4}" -DCMAKE_PREFIX_PATH="$build/$1" -DEDGE_SANITIZE=address,undefined
        ;;
    mipsel | mips | armv5 | uclibc)
        tls=$build/mbedtls-$1
        if [ "$1" = uclibc ]; then
            build_uclibc
            set -- -DCMAKE_C_COMPILER="$build/uclibc/cc"
        else
            set -- -DCMAKE_TOOLCHAIN_FILE="$native/cmake/$1-linux.cmake"
        fi
        set -- "$@" -DCMAKE_EXE_LINKER_FLAGS='-static -s'
        build_mbedtls "$tls" "$@"
        set -- "$@" -DEDGE_CLIENT=mbedtls -DCMAKE_PREFIX_PATH="$tls" -DCMAKE_STAGING_PREFIX="$tls" \
            -DCMAKE_BUILD_TYPE=MinSizeRel
        ;;
    *) echo "check.sh client: unknown variant $1" && exit 2 ;;
    esac
    cmake -S "$native" -B "$folder" -DEDGE_WERROR=ON -DCMAKE_C_FLAGS_RELWITHDEBINFO='-O1 -g1' "$@"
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
        -DEDGE_BUILD_TESTS=OFF -DEDGE_WERROR=ON >/dev/null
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
cameras) client uclibc mipsel mips armv5 openssl4 mbedtls4 ;;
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
