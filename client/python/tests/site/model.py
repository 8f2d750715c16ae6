"""A module of the project. Some calls hang on the host `three`, so that its loss always interrupts them."""

import os
import socket
import sys
import time


def locate(data, index):
    time.sleep(0.2)
    return data[index], socket.gethostname(), sys.prefix, os.getuid()


def loss_unless_on_three(x):
    time.sleep(1000 if socket.gethostname() == "three" else 0.05)
    return (x - 2) ** 2


def score_unless_on_three(estimator, features, labels):
    return loss_unless_on_three(2) + estimator.score(features, labels)
