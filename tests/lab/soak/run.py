"""Run operations on one system, and evaluate them."""

import math
import random
import time

from lab.soak import properties
from lab.soak.exemptions import Exemptions
from lab.soak.guide import NODES
from lab.soak.operations import OPERATIONS, Turn
from lab.soak.site import SHOP, VIP, Site
from lab.soak.traffic import Traffic

LOG_CONTEXT = 2  # s before and after the loss of a connection


def soak(directory, dataplane, seed, *, count=math.inf, seconds=math.inf, names=(), has_neighbour=False):
    """Print each operation, and return all that was wrong. `names` selects operations."""
    with Site(directory, dataplane) as site:
        try:
            site.build(has_neighbour=has_neighbour)
            return Run(site, seed, names).run(count, seconds)
        finally:
            site.save_logs()


class Run:
    def __init__(self, site, seed, names):
        self.site, self.seed, self.chance = site, seed, random.Random(seed)
        self.operations = [each for each in OPERATIONS if not names or each.__name__ in names]
        self.turns, self.samples, self.wrong, self.evaluated = [], [], [], 0
        self.exemptions = Exemptions(self.turns, site.moves)

    def say(self, text):
        print(f"{time.strftime('%T')} seed {self.seed}: {text}", flush=True)

    def note(self, violations):
        for text in violations:
            self.say(f"WRONG: {text}")
            self.wrong.append(text)

    def run(self, count, seconds):
        self.settle()
        self.traffic, deck, end = Traffic(self.site, self.seed), [], time.monotonic() + seconds
        while len(self.turns) < count and time.monotonic() < end:
            deck = deck or self.chance.sample(self.operations, len(self.operations))
            try:
                self.take_turn(deck.pop())
            except AssertionError as error:  # the system is in no known state now
                self.note([f"{self.turns[-1].name}: {error}"])
                break
        self.traffic.finish()
        time.sleep(properties.FORGET_TIME + 0.1)
        self.evaluate_connections()
        time.sleep(max(self.exemptions.healed_at - time.time(), 0))
        self.evaluate_connections()
        self.note([*properties.wrong_logs(self.site), *properties.growth(self.samples)])
        self.summarize()
        return self.wrong

    def take_turn(self, operation):
        n, r = self.chance.choice(NODES), self.chance.choice(sorted(self.site.weights))
        turn = Turn(self.site, self.chance, operation.__name__, n, r, time.time())
        self.turns.append(turn)
        operation(turn)
        self.settle()
        turn.ended = time.time()
        self.say(f"{len(self.turns)}. {turn.name}, node{turn.n}, server{r}: {turn.ended - turn.began:.1f} s")
        self.note(properties.wrong_verdicts(self.site, turn.n, self.chance.choice((VIP, SHOP))))
        self.evaluate_connections()
        self.samples.append(properties.resources(self.site))

    def settle(self):
        site, copied_at = self.site, dict.fromkeys(NODES, time.time())

        def is_settled():
            if not any(properties.unsettled(site)):
                return True
            for n in NODES:
                if not properties.lacks_copies(site, n):
                    copied_at[n] = time.time()
                elif time.time() > copied_at[n] + properties.COPY_TIME:
                    copied_at[n] = math.inf
                    self.note([f"node{n} reaches all members, but its connections are not copied"])
            return False

        site.wait(is_settled, lambda: "; ".join(properties.unsettled(site)))

    def evaluate_connections(self):
        failed = self.traffic.failed[self.evaluated :]
        self.evaluated += len(failed)
        self.note(self.describe_loss(lost) for lost in failed if not self.exemptions.covers_loss(lost))
        self.note(properties.wrong_entries(self.site, self.traffic, self.exemptions))

    def describe_loss(self, connection):
        """Name the operation and quote the logs, because a loss can seldom be repeated."""
        earlier = [turn for turn in self.turns if turn.began <= connection.ended]
        when = "before the first operation"
        if earlier:
            turn = earlier[-1]
            when = f"{connection.ended - turn.began:.2f} s into {turn.name} of node{turn.n}, server{turn.r}"
        lines = self.site.log_lines(connection.ended - LOG_CONTEXT, connection.ended + LOG_CONTEXT)
        return "\n    ".join([f"{when}: lost {connection}", *lines])

    def summarize(self):
        failed, quarter = self.traffic.failed, len(self.samples) // 4
        self.say(f"{len(self.turns)} operations, {len(self.wrong)} violations")
        self.say(f"{len(failed)} of {self.traffic.count} connections failed. Connections with an exemption:")
        for line in self.exemptions.describe():
            self.say(line)
        for name in self.samples[0] if quarter else ():
            peaks = (max(each[name] for each in self.samples[i * quarter :][:quarter]) for i in range(4))
            self.say(f"most {name} in each quarter: {', '.join(map(str, peaks))}")
