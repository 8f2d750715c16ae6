#!/bin/sh
# systemctl for a test host. A unit is a shell script in $HOME/units, and its log is $HOME/NAME.log.
set -eu
# Components have their own credentials.
unset ALLOT_CREDENTIALS
verb=$1 signal=TERM
shift
is_active() { [ -s "$HOME/run/$1" ] && kill -0 "$(cat "$HOME/run/$1")" 2> /dev/null; }
for unit; do
    case $verb:$unit in
        *:--signal=*) signal=${unit#--signal=}; signal=${signal#SIG};;
        start:*)
            is_active "$unit" || setsid --fork sh -c 'echo $$ > "$HOME/run/$0"; . "$HOME/units/$0"' "$unit" \
                < /dev/null >> "$HOME/$unit.log" 2>&1;;
        stop:* | kill:*)
            # It may exit by itself at this moment.
            if is_active "$unit"; then kill -s "$signal" "$(cat "$HOME/run/$unit")" || ! is_active "$unit"; fi
            while is_active "$unit"; do sleep 0.02; done;;
        *) echo "systemctl: a test host supports start, stop and kill, not $verb" >&2; exit 2;;
    esac
done
