"""Generates a table of edits, builds, tags, pushes and pulls. Its commands are in builds.sh."""

import random
import shlex
from collections.abc import Iterator

BUILDS_PER_SEED = 6
CACHE = "--mount=type=cache,id=$SEED,target=/cache"
# In these lists, @ stands for a small number, so that earlier states recur.
INSTRUCTIONS = [
    "COPY $FILE ./",
    "COPY src src@",
    "COPY . all/",
    "COPY --chown=app:app --chmod=75@ src/m* owned/",
    "COPY links/[l] linked/",
    "COPY --from=first /w/made made@",
    "ADD files.tar unpacked@/",
    "RUN mkdir -p swap && rm -rf swap/* && mkdir swap/lock && touch swap/src\nADD files.tar swap/",
    "RUN ls > list@",
    "RUN rm -rf src@ all/src",
    "ARG WORD\nRUN echo $WORD > word",
    "ENV FILE=src/main NUMBER=@",
    "WORKDIR dir@",
    'LABEL number=@\nCMD ["echo", "@"]',
]
# Every Dockerfile has a step that changes no file of the image, and one that depends on it.
COMPILE = f"""ARG SEED
RUN --mount=source=src,target=/src {CACHE} cp /src/main /cache/
RUN {CACHE} cp /cache/main program"""
EDITS = [
    "echo @ > lock",
    "echo @ > src/main",
    "echo @ >> src/main",
    "echo @ > src/deep/@.txt",
    "rm -f src/deep/*",
    "chmod 7@@ src/main",
    "touch src/main lock",
    "rm -rf src/b.txt; mkdir src/b.txt",
    "rm -rf src/b.txt; ln -s main src/b.txt",
    "ln -sf ../src/main links/l",
    "echo '**/*.txt' > .dockerignore",
    "rm -f .dockerignore",
    "tar -cf files.tar src lock",
]
TRANSFERS = [
    "base @",
    "base @; publish $BASE",
    "must docker pull -q $BASE",
    "docker tag $APP $APP:@",
    "docker tag $APP $APP:@; publish $APP:@; must docker pull -q $APP:@; show $APP:@",
]
FLAGS = ["", "", "--build-arg WORD=@", "--pull", "--no-cache", "--target first"]


def sequence(seed: int) -> Iterator[str]:
    generator = random.Random(seed)

    def pick(choices: list[str]) -> str:
        return generator.choice(choices).replace("@", str(generator.randrange(3)))

    instructions = [pick(INSTRUCTIONS) for _ in range(5)]
    yield f"start {seed}; base first; publish $BASE"
    for _ in range(BUILDS_PER_SEED):
        if generator.randrange(2):
            instructions[generator.randrange(len(instructions))] = pick(INSTRUCTIONS)
        yield "dockerfile " + shlex.join("\n".join([COMPILE, *instructions]).splitlines())
        yield f"build -t $APP --build-arg SEED={seed} {pick(FLAGS)} .; show $APP"
        yield from [pick(EDITS), pick(EDITS), pick(TRANSFERS)]


def table(seeds: str) -> str:
    """`seeds` is a range such as 0..2, without its end."""
    first, _, end = seeds.partition("..")
    rows = [row for seed in range(int(first), int(end)) for row in sequence(seed)]
    return "\n".join(['. "$HERE/builds.sh"', *rows, ""])
