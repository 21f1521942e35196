"""Judges Coracle's controllers and scheduler by upstream's: two clusters get the same steps, and must end alike.

After each step, they must hold the same objects and have created as many pods. At the end of a story, Coracle must have
reported each kind of Event that upstream has. Between the steps, admission refuses writes, finalizers hold objects and
nodes fail. At one step of each story, the controller manager and the scheduler are killed.
"""

import devices
import placement
import resources
import workloads
from control_plane import ControlPlane
from judge import Outage, judge, tell_side_by_side
from story import Story
from verdict import Telling

PLOTS = {
    "deployment": workloads.deployment,
    "statefulset": workloads.statefulset,
    "daemonset": workloads.daemonset,
    "job": workloads.job,
    "cronjob": workloads.cronjob,
    "autoscaler": workloads.autoscaler,
    "garbage": resources.garbage,
    "volumes": resources.volumes,
    "quota": resources.quota,
    "scheduling": resources.scheduling,
    "provisioning": placement.provisioning,
    "labels": placement.labels,
    "nominations": placement.nominations,
    "devices": devices.whole_devices,
    "nodes": workloads.nodes,
    "sharing": devices.shared_devices,
}
# The kinds that need the gated planes.
GATED = {"sharing"}


def tell_batch(tellings: list[Telling]) -> None:
    groups = [[it for it in tellings if (it.kind in GATED) == is_gated] for is_gated in (False, True)]
    tell_side_by_side(tell_in_new_clusters, [group for group in groups if group])


def tell_in_new_clusters(tellings: list[Telling]) -> None:
    """New clusters are cheaper than deleting the objects of a batch. Retellings need only upstream's."""
    sides = (True,) if tellings[0].original else (True, False)
    planes = [ControlPlane(is_upstream, tellings[0].kind in GATED) for is_upstream in sides]
    for plane in planes:
        plane.start_controllers()

    def wait_for_controllers() -> None:
        for plane in planes:
            plane.wait_for_controllers()

    wait_for_controllers()
    restart = Outage(len(tellings), [it for plane in planes for it in plane.controllers], wait_for_controllers)
    tell_side_by_side(lambda telling: Story(telling, planes, restart).tell(PLOTS[telling.kind]), tellings)
    for plane in planes:
        plane.stop()


if __name__ == "__main__":
    judge(list(PLOTS), tell_batch, at_once=101, copies=(3, 9, 24))
