#!/usr/bin/env bash
# Root's shell in tests/release/packaging/guides. Where a page starts a member with flags, this puts them in
# the package's settings and restarts the service, as docs/install.md says.

raftkv() {
    local settings=/etc/raftkv/raftkv.toml name value
    case $1 in
    # The member keeps its other flags.
    …) shift ;;
    # Only the pages about backups show their flags, and only those about security the secret.
    --*) sed -i "/^backup-/b; ${RAFTKV_SECRET_FILE:+/^secret-file /b;} d" $settings ;;
    *)
        command raftkv "$@"
        return
        ;;
    esac
    while (($#)); do
        name=${1#--} value=true
        shift
        if (($#)) && [[ $1 != --* ]]; then
            value=\"$1\"
            shift
        fi
        sed -i "/^$name = /d" $settings
        echo "$name = $value" >>$settings
    done
    systemctl restart raftkv
}
