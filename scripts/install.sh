#!/bin/sh
# Installs quiltd from a tarball of `cargo xtask dist`. Standard input and output are left to `quiltd setup`.
set -eu

usage() {
    cat <<'END'
Usage: sh install.sh [--from FILE|DIR|URL] [--key FILE] [host|server|agent [ARGUMENTS...]]

Verifies the tarball of quiltd against SHA256SUMS and installs it in /usr/local. It restarts nothing.
With a role, it then runs: quiltd setup host|server|agent ARGUMENTS...

  --from FILE|DIR|URL  The tarball or its directory, with SHA256SUMS in it. By default the directory of this script.
  --key FILE           The releaser's public key: ECDSA or RSA, in PEM. SHA256SUMS.sig must be a signature with it.

With QUILTD_ROOT=DIR it installs in DIR/usr/local.
END
}

say() { printf '%s\n' "$*" >&2; }

# fail MESSAGE [EXIT_CODE]
fail() {
    say "error: $1"
    exit "${2:-1}"
}

has() { command -v "$1" > /dev/null; }

# Copies a file from $from to $work.
fetch_file() {
    case $from in
        http://* | https://*)
            if has curl; then
                curl --fail --silent --show-error --location --connect-timeout 30 --speed-time 60 \
                    --output "$work/$1" "$from/$1"
            elif has wget; then
                wget -q -T 60 -O "$work/$1" "$from/$1"
            else
                fail "a download needs curl or wget: install one, or copy the files and use --from DIR"
            fi || fail "cannot download $from/$1; nothing was installed"
            ;;
        *)
            [ -f "$from/$1" ] || fail "$from/$1 does not exist: name the directory of the tarball and SHA256SUMS with --from"
            cat < "$from/$1" > "$work/$1"
            ;;
    esac
}

verify_signature() {
    has openssl || fail "--key needs openssl: install it, then run this again"
    # It is read only once, since it may be a pipe.
    openssl pkey -pubin -in "$key" -out "$work/key" 2> /dev/null ||
        fail "--key: expected a file with a public key in PEM, not $key" 2
    case $from in
        http://* | https://*) ;;
        *) [ -f "$from/SHA256SUMS.sig" ] ||
            fail "$from/SHA256SUMS.sig does not exist: the release is not signed, or the file was not copied; nothing was installed" ;;
    esac
    fetch_file SHA256SUMS.sig
    openssl dgst -sha256 -verify "$work/key" -signature "$work/SHA256SUMS.sig" "$work/SHA256SUMS" > /dev/null 2>&1 ||
        fail "SHA256SUMS is not signed with the key in $key, which must be ECDSA or RSA; nothing was installed"
    say "SHA256SUMS is signed with the key in $key"
}

# Sets $tarball, and leaves that file in $work.
fetch_verified_tarball() {
    case $(uname -sm) in
        'Linux x86_64') platform=linux-amd64 ;;
        'Linux aarch64') platform=linux-arm64 ;;
        *) fail "quiltd does not run on $(uname -sm)" ;;
    esac
    tarball=
    case $from in
        *.tar.gz) tarball=${from##*/} from=$(dirname -- "$from") ;;
        *) [ ! -f "$from" ] || fail "--from: expected a .tar.gz file, a directory or a URL, not $from" 2 ;;
    esac
    from=${from%/}
    fetch_file SHA256SUMS
    [ -z "$key" ] || verify_signature
    # Without a byte-order mark, Windows line ends, and the star of binary mode.
    LC_ALL=C tr -d '\357\273\277\r*' < "$work/SHA256SUMS" > "$work/sums"
    echo >> "$work/sums"
    wanted=${tarball:-quiltd-*-$platform.tar.gz} expected=
    while read -r sum name; do
        # shellcheck disable=SC2254
        case $name in
            */*) ;;
            $wanted)
                [ -z "$expected" ] || fail "SHA256SUMS lists $tarball and $name: choose one with --from $from/$name" 2
                tarball=$name expected=$(echo "$sum" | tr A-F a-f)
                ;;
        esac
    done < "$work/sums"
    [ -n "$expected" ] || fail "$from/SHA256SUMS does not list $wanted; nothing was installed"
    fetch_file "$tarball"
    found=$(sha256sum < "$work/$tarball")
    [ "${found%% *}" = "$expected" ] ||
        fail "$tarball has the checksum ${found%% *}, but SHA256SUMS has $expected: get both again; nothing was installed"
}

# A subshell, so that its umask and traps end with it.
install_files() (
    umask 022
    for program in tar gzip sha256sum; do
        has $program || fail "$program is missing: install it, then run this again"
    done
    # The units of the package would go on running the other program.
    [ ! -e "$root/usr/bin/quiltd" ] || [ -L "$root/usr/bin/quiltd" ] ||
        fail "$root/usr/bin/quiltd exists: upgrade its package instead, or remove it with: dpkg --remove quiltd" 5
    { mkdir -p "$prefix/bin" 2> /dev/null && [ -w "$prefix/bin" ]; } || fail "cannot write to $prefix/bin: run this as root"
    work=$(mktemp -d)
    new=$prefix/bin/.quiltd.$$
    trap 'rm -rf "$work" "$new"' EXIT
    trap 'exit 1' HUP INT TERM
    fetch_verified_tarball
    mkdir "$work/files"
    tar -xzof "$work/$tarball" -C "$work/files" --strip-components 1
    cp -P "$work/files/bin/quiltd" "$new"
    version=$("$new" --version) || fail "the program in $tarball does not run on this host; nothing was installed"
    [ ! -d "$work/files/share" ] || cp -R "$work/files/share/." "$prefix/share/"
    # A rename, so that the path always has a whole program, and running processes keep theirs.
    sync "$new"
    if [ ! -e "$quiltd" ]; then
        mv "$new" "$quiltd"
        say "installed $version as $quiltd"
    elif cmp -s "$new" "$quiltd"; then
        say "$version is already installed as $quiltd"
    else
        mv -f "$new" "$quiltd"
        say "installed $version as $quiltd"
        say "nothing was restarted; once all hosts have it, run: quiltd operator restart --agents"
    fi
)

main() {
    from='' key=''
    [ ! -f "$0" ] || from=$(dirname -- "$0")
    while [ $# -gt 0 ]; do
        case $1 in
            host | server | agent) break ;;
            --from=*) from=${1#*=} ;;
            --from)
                [ $# -gt 1 ] || fail "--from needs a file, a directory or a URL" 2
                shift
                from=$1
                ;;
            --key | --key=*)
                case $1 in
                    --key) key=${2:-} && [ $# -lt 2 ] || shift ;;
                    *) key=${1#*=} ;;
                esac
                # An unset variable of the caller must not turn the check off.
                [ -n "$key" ] || fail "--key needs a file" 2
                ;;
            -h | --help)
                usage
                return
                ;;
            *) fail "unexpected argument '$1': expected --from, --key, host, server or agent; see sh install.sh --help" 2 ;;
        esac
        shift
    done
    for argument; do
        case $argument in
            --key | --key=*) fail "--key goes before $1; nothing was installed" 2 ;;
        esac
    done
    [ -n "$from" ] || fail "say where the tarball is with --from FILE|DIR|URL" 2
    root=${QUILTD_ROOT:-}
    prefix=$root/usr/local
    quiltd=$prefix/bin/quiltd
    install_files < /dev/null >&2
    [ $# -eq 0 ] || exec "$quiltd" setup "$@"
}

# In the last line, so that a script that was cut short does nothing.
main "$@"
