# shellcheck shell=bash
# The suites of tests/run, as filters of cargo-nextest.

end_to_end='binary_id(outrider::end_to_end)'

# shellcheck disable=SC2034
declare -A SUITES=(
    # Before each commit: the unit tests, without the simulator and QEMU.
    [quick]="kind(lib) - package(outrider-sim) - package(outrider-qemu)"

    # The slow ones. `.ci/run` leaves out those that have passed with the same inputs.
    [guests]="$end_to_end & test(/^(qemu|libvirt|machine::lvm|faults::(power_cut|kills))::|the_demo_on_real_vms/)
        | binary_id(outrider-qemulab::real)"
    [browser]="$end_to_end & test(/^console::/) - test(/^console::(extreme_numbers|guards|http|scoped_users)::/)"
    [benchmarks]="$end_to_end & test(/^benchmarks::/)"
    [qualification]="binary_id(outrider-hyperv::qualify)"
)
