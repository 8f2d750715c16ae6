"""The layer answers as HTCondor's own bindings did on an HTCondor pool."""

import json

from support import TESTS, Case


class Scenario(Case):
    def test_the_answers_are_those_of_htcondor(self):
        answers = json.loads(self.command("allot-htcondor", "python", TESTS / "scenario.py").stdout)
        expected = json.loads((TESTS / "expected.json").read_text())
        self.assertEqual(list(answers), list(expected))
        for name, value in expected.items():
            with self.subTest(name):
                self.assertEqual(answers[name], value)
