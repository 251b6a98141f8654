#!/usr/bin/env bash
# `step NAME` prints a heading and times the step. `report_steps` prints all times.

step_times=()

step() {
    end_step
    step_name=$1
    step_began=$SECONDS
    printf '\n== %s\n' "$step_name"
}

end_step() {
    if [[ -n ${step_name-} ]]; then
        step_times+=("$(printf '%5d s  %s' $((SECONDS - step_began)) "$step_name")")
    fi
    step_name=
}

report_steps() {
    end_step
    printf '\n== time per step\n'
    printf '%s\n' "${step_times[@]}"
}
