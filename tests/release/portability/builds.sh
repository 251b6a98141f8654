# shellcheck shell=bash
# The checks of scripts/test portability that only compile for another target.

check_macos() {
    step "macOS: the server and its tests compile without warnings"
    rustup target add aarch64-apple-darwin
    rustup component add clippy
    cargo_without_c aarch64-apple-darwin clippy --all-targets -- -D warnings
    cargo_without_c aarch64-apple-darwin clippy --test e2e --test chaos -- -D warnings
}

check_unsupported() {
    step "32 bits: the build fails with one message"
    expect_one_error armv7-unknown-linux-gnueabihf "raftkv requires a 64-bit target"
    step "Windows: the build fails with one message"
    expect_one_error x86_64-pc-windows-gnu "run it in WSL"
}

# `expect_one_error TARGET TEXT` succeeds if the build has exactly one error, which contains the text.
expect_one_error() {
    local target=$1 text=$2 log=$home/$1.log errors
    rustup target add "$target"
    # Without --keep-going, the order of the crates would decide which errors appear.
    if cargo_without_c "$target" check --keep-going --color never &>"$log"; then
        fail "the build for $target has succeeded"
    fi
    errors=$(sed -n '/^error: could not compile/d; /^error/p' "$log")
    echo "$errors"
    [[ $errors == *"$text"* && $errors != *$'\n'* ]] || fail "expected one error with '$text'; see $log"
}

# `cargo_without_c TARGET COMMAND ARGUMENT...` runs a cargo command that links nothing. It skips the
# dependencies' C code, so it needs no C compiler or SDK for the target.
cargo_without_c() {
    env "CC_${1//-/_}=true" "AR_${1//-/_}=true" cargo "$2" --locked --target "$1" "${@:3}"
}
