"""Runs the tests of paho-mqtt or stomp.py against a broker on the default ports of 127.0.0.1."""

import faulthandler
import importlib
import os
import sys
import types
import unittest
from collections.abc import Iterator

TIME_LIMIT_SECONDS = 600

# Tests that say nothing about a broker, by the end of their id.
OMITTED = {
    "Test.test_connect_fail": "it connects to a closed port",
    "Test.test_subscribe_failure": "it needs the refusal that is built into Paho's own broker",
    "TestBasicSend.test_timeout": "it connects to a foreign address",
    "Test11Send.testheartbeat_timeout": "it starts its own server",
    "Test12Connect.test_timeout": "it starts its own server",
}


def paho_python() -> unittest.TestSuite:
    """Replaces the broker that the suite would start itself."""
    for name in ["mqtt", "mqtt.brokers"]:
        sys.modules[name] = types.ModuleType(name)
    case = importlib.import_module("tests.test_mqttv5").Test
    case._test_broker_port = 1883
    case._start_broker = lambda port: None
    case.tearDownClass = lambda: None
    return unittest.defaultTestLoader.loadTestsFromTestCase(case)


def stomp_python() -> unittest.TestSuite:
    """Selects the modules that test a broker's protocol without TLS.

    `rabbitmq_test` is omitted, because it counts its message without waiting for it.
    """
    settings = {"HOST": "127.0.0.1", "PORT": "61613", "USER": "guest", "PASSWORD": "guest", "VHOST": "/"}
    for broker in ["STD", "RABBITMQ"]:
        os.environ.update({f"{broker}_{name}": value for name, value in settings.items()})
    names = ["basic_test", "nonascii_test", "s10_test", "s11_test", "s12_test", "misc_test.TestMessageTransform"]
    return unittest.defaultTestLoader.loadTestsFromNames([f"stomp.test.{name}" for name in names])


def selected(suite: unittest.TestSuite) -> Iterator[unittest.TestCase]:
    for test in suite:
        if isinstance(test, unittest.TestSuite):
            yield from selected(test)
        elif reason := OMITTED.get(".".join(test.id().split(".")[-2:])):
            print(f"{test.id()} is omitted, because {reason}", flush=True)
        else:
            yield test


def main() -> int:
    faulthandler.dump_traceback_later(TIME_LIMIT_SECONDS, exit=True)
    suite = {"paho_python": paho_python, "stomp_python": stomp_python}[sys.argv[1]]()
    runner = unittest.TextTestRunner(verbosity=2, buffer=True, warnings="ignore")
    result = runner.run(unittest.TestSuite(selected(suite)))
    return 0 if result.wasSuccessful() and result.testsRun > 0 and not result.skipped else 1


if __name__ == "__main__":
    sys.exit(main())
