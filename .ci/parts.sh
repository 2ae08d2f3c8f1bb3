# shellcheck shell=bash disable=SC2034
# The parts of .ci/full, which describes them at its top.

# These and .ci/run together run every test that is not marked #[ignore], the tests under Wine, and the upgrades.
# The hosted workflow runs them on every push, and packaging/release needs a pass of each.
REQUIRED_PARTS=(libraries fabrics guests libvirt browser benchmarks qualification windows upgrades)

# The hosted workflow runs these once a week.
WEEKLY_PARTS=(builds install updated packages bare random postgres simulation shares kubernetes image
    screenshots machines power kills wmi strict disks sickness keys changes overhead fuzz)

PARTS=("${REQUIRED_PARTS[@]}" "${WEEKLY_PARTS[@]}")
