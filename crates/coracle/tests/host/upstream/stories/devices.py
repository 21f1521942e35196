"""The stories of Dynamic Resource Allocation. Each node has one pool, because upstream tries pools in any order."""

from api import Object
from placement import Pods, add_nodes
from story import Story

CLAIMS = ("x", "y")
TEMPLATES = ("s", "t")


def whole_devices(story: Story) -> None:
    allocate(story, is_gated=False)


def shared_devices(story: Story) -> None:
    """Adds consumable capacity and the taints of devices.

    A node has one device and a request asks for one, because the alpha allocator of 1.34 checks the capacity of the
    wrong device otherwise, or panics. Requests have no tolerations, which it does not copy into the allocation.
    """
    allocate(story, is_gated=True)


def allocate(story: Story, is_gated: bool) -> None:
    dice = story.dice
    pods = Pods(story)
    driver = f"{story.name}.example.com"
    slices: dict[str, list[Object]] = {}

    def add_claim(name: str) -> None:
        story.create("ResourceClaim", name, spec=claim_spec(story, driver, is_gated))

    def add_pod() -> None:
        claims = [{"name": "own", "resourceClaimTemplateName": dice.one(*TEMPLATES)}]
        claims.append({"name": "shared", "resourceClaimName": dice.one(*CLAIMS)})
        pods.add(dice.one("130m", "290m"), resourceClaims=dice.weighted((3, claims[:1]), (3, claims[1:]), (1, claims)))

    def publish(node: str, rest: float | None = None) -> None:
        pool = {"name": node, "generation": next(story.versions), "resourceSliceCount": 1}
        spec = {"driver": driver, "nodeName": node, "pool": pool}
        write = story.patch if node in slices else story.create
        count = 1 if is_gated else dice.one(1, 2, 3, 4)
        slices[node] = [device(story, f"d{index}", is_gated) for index in range(count)]
        write("ResourceSlice", node, rest, spec=spec | {"devices": slices[node]})

    def taint() -> None:
        node = dice.one(*story.nodes)
        effect = dice.one("NoSchedule", "NoExecute", "NoExecute", None)
        dice.one(*slices[node])["taints"] = effect and [{"key": "broken", "effect": effect}]
        story.patch("ResourceSlice", node, spec={"devices": slices[node]})

    add_nodes(story)
    story.create("DeviceClass", story.name, 0, spec={"selectors": [selector(f"device.driver == '{driver}'")]})
    for node in story.nodes:
        publish(node, 0)
    for name in TEMPLATES:
        story.create("ResourceClaimTemplate", name, 0, spec={"spec": claim_spec(story, driver, is_gated)})
    add_claim(CLAIMS[0])
    add_pod()
    story.play(
        9,
        (9, add_pod),
        (3, lambda: story.touch("delete", "exit 0", spares=would_never_rest)),
        (1, pods.delete),
        (2, lambda: add_claim(dice.one(*CLAIMS))),
        (1, lambda: story.delete("ResourceClaim", dice.one(*CLAIMS), "Background")),
        (1, lambda: publish(dice.one(*story.nodes))),
        (3 * is_gated, taint),
        refuse="resourceclaims.CREATE",
        hold="Pod ResourceClaim",
    )


def would_never_rest(verb: str, pod: Object) -> bool:
    """Upstream never rests if a finished pod shares a claim: it reserves the claim for that pod, and releases it."""
    return verb == "exit 0" and any(claim["name"] == "shared" for claim in pod["spec"]["resourceClaims"])


def device(story: Story, name: str, is_gated: bool) -> Object:
    dice = story.dice
    attributes = {"model": {"string": dice.one("small", "large")}, "bus": {"int": dice.one(0, 1)}}
    memory: Object = {"value": dice.one("4Gi", "10Gi")}
    fields = {"name": name, "attributes": attributes, "capacity": {"memory": memory}}
    if is_gated and dice.random() < 0.7:
        steps = {"default": "2Gi", "validRange": {"min": "2Gi", "step": "2Gi"}}
        memory |= dice.some(requestPolicy=(None, steps, {"default": "1Gi", "validValues": ["1Gi", "4Gi"]}))
        fields["allowMultipleAllocations"] = True
    return fields


def claim_spec(story: Story, driver: str, is_gated: bool) -> Object:
    dice = story.dice

    def request() -> Object:
        is_large = selector(f"device.attributes['{driver}'].model == 'large'")
        has_memory = selector(f"device.capacity['{driver}'].memory.compareTo(quantity('5Gi')) > 0")
        fields = {} if is_gated else dice.weighted((5, {}), (2, {"count": 2}), (1, {"allocationMode": "All"}))
        fields |= dice.some(selectors=(None, None, [is_large], [has_memory]))
        if is_gated:
            amount = {"requests": {"memory": dice.one("1Gi", "3Gi", "5Gi")}}
            fields |= dice.some(capacity=(None, amount, amount))
        return {"deviceClassName": story.name} | fields

    def exactly_or_first() -> Object:
        alternatives = [request() | {"name": name} for name in ("best", "other")]
        return dice.weighted((3, {"exactly": request()}), (not is_gated, {"firstAvailable": alternatives}))

    requests = [exactly_or_first() | {"name": f"r{index}"} for index in range(dice.one(1, 1, 2))]
    constraints = dice.some(constraints=(None, None, [{"matchAttribute": f"{driver}/bus"}]))
    return {"devices": {"requests": requests} | constraints}


def selector(expression: str) -> Object:
    return {"cel": {"expression": expression}}
