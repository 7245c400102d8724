"""A producer whose publish is either confirmed or fails within a deadline.

While a memory or disk alarm blocks publishers, py-amqp waits forever for a confirm or a clean close (celery
#5410). ``confirm_timeout`` and ``read_timeout`` do not help, because kombu then retries. This producer does
its own retries, and drops the connection after an error. Otherwise py-amqp would mistake a late confirm for
the confirm of the next message, which the broker may never have received.

Failing at once on `connection.blocked` would turn an alarm of one second into errors. Workers and the
scheduler have no deadline, because their retries and chord callbacks would be lost.
"""

from __future__ import annotations

import math
import time
from typing import Any, Final

import kombu
from amqp.exceptions import MessageNacked, RecoverableChannelError, RecoverableConnectionError
from celery.utils.log import get_logger
from kombu.exceptions import EncodeError

from clusterkit.runtime import errors
from clusterkit.runtime.core import causes
from clusterkit.runtime.core.publish import connecting

logger = get_logger(__name__)

#: In seconds.
RETRY_INTERVAL = 0.5
_LOG_INTERVAL: Final = 10.0
#: Seconds without a confirm before another broker node is tried. The limit is MAX_NODE_TIMEOUT until a
#: connection is lost, because the node may just be busy. Then it starts at NODE_TIMEOUT and grows:
#: queues elect a new leader within 7 to 9 s (RabbitMQ 4.0 to 4.3), which a connection made before may miss.
#: The broker nacks what it cannot confirm within 37 s.
NODE_TIMEOUT, NODE_TIMEOUT_FACTOR, MAX_NODE_TIMEOUT = 4.0, 1.5, 60.0
#: Stands in for "no timeout". With TLS, py-amqp would use the 4 s connect timeout instead (py-amqp #474),
#: and the message would be resent every 4 s while the broker is unresponsive.
_LONGEST_WAIT: Final = 86_400.0


class TimedProducer(kombu.Producer):
    """A kombu producer with a ``deadline`` in seconds for each publish; None waits forever.

    ``is_balanced`` is whether the broker may be behind a load balancer.
    """

    def __init__(
        self, *args: Any, deadline: float | None = None, is_balanced: bool = False, **kwargs: Any
    ) -> None:
        self.deadline, self._is_balanced = deadline, is_balanced
        #: Why the latest attempts to connect have failed, and when that was logged.
        self._refusal: Exception | None = None
        self._logged_at = 0.0
        super().__init__(*args, **kwargs)

    def publish(self, body: Any, *args: Any, **options: Any) -> Any:
        """Publish ``body``. The option ``timeout`` (seconds) overrides the deadline for this call.

        Raises:
            PublishTimeoutError: no confirm arrived in time. The broker may still have the message.
            amqp.exceptions.ChannelError: the queue or exchange does not exist.
        """
        retry = options.pop("retry", False)
        options.pop("retry_policy", None)
        options.pop("confirm_timeout", None)
        seconds = options.pop("timeout", None) or self.deadline
        give_up_at = math.inf if seconds is None else time.monotonic() + seconds
        others = self._is_balanced or connecting.has_other_nodes(self.connection, None)
        node_timeout, next_timeout = MAX_NODE_TIMEOUT if others else math.inf, NODE_TIMEOUT
        self._refusal, was_connected = None, False
        while True:
            now = time.monotonic()
            left = max(min(give_up_at - now, _LONGEST_WAIT), 0.01)
            try:
                self._connect(left)
                was_connected = True
                with connecting.until(self.connection, now + left, node_timeout):
                    return self.publish_once(left, body, *args, **options)
            except EncodeError:  # nothing was sent
                raise
            except MessageNacked as error:  # a full queue: the connection is fine
                problem: Exception = error
            except connecting.lost_errors(self.connection) as error:
                problem = error
                self._drop_connection()
                if connecting.is_fault_of_node(error):
                    self.connection.maybe_switch_next()
                if others and seconds is not None:  # without a deadline, keep the long timeout
                    node_timeout = next_timeout
                    next_timeout = min(next_timeout * NODE_TIMEOUT_FACTOR, MAX_NODE_TIMEOUT)
            except BaseException:
                self._drop_connection()
                raise
            if isinstance(problem, connecting.TurnedAwayError) and "ticket" in (options.get("headers") or ()):
                retry = False  # a control command's reply must not block a worker that can still consume
            if not retry or time.monotonic() + RETRY_INTERVAL >= give_up_at:
                refusal = None if was_connected else self._refusal
                of_task = "task" in (options.get("headers") or ())
                raise timeout_error(problem, refusal, seconds, of_task=of_task) from problem
            time.sleep(RETRY_INTERVAL)

    def publish_once(self, seconds: float, body: Any, *args: Any, **options: Any) -> Any:
        """Publish ``body`` on the open connection, and wait up to ``seconds`` for the confirm."""
        try:
            return super().publish(body, *args, timeout=seconds, **options)
        except RecoverableChannelError as error:
            if isinstance(error.__context__, TimeoutError):  # a blocked write, before py-amqp 5.4
                raise RecoverableConnectionError(str(error)) from error
            raise

    def _connect(self, seconds: float) -> None:
        # Nothing has been sent yet, so this is safe for a publish without retries too.
        if (
            self._is_balanced
            and self.connection.connected
            and connecting.was_closed_while_idle(self.connection)
        ):
            self._drop_connection()
        if not self.connection.connected:
            # Tries each broker node once; `publish` retries.
            try:
                connecting.connect(self.connection, seconds)
            except OSError as error:
                self._record(error)
                raise
            self.revive(self.connection)

    def _record(self, error: OSError) -> None:
        now = time.monotonic()
        if self._refusal is None:
            self._logged_at = now
        if causes.of(self._refusal) != causes.CERTIFICATE:  # the last attempt may be too short to tell
            self._refusal = error
        # Without a deadline, the caller would block and log nothing.
        if now - self._logged_at >= _LOG_INTERVAL and self.deadline is None:
            self._logged_at = now
            logger.warning("cannot connect to the broker to publish: %s", causes.explained(error))

    def _drop_connection(self) -> None:
        self.connection.collect()
        self.revive(self.connection)


def timeout_error(
    problem: Exception, refusal: Exception | None, seconds: float | None, *, of_task: bool
) -> errors.PublishTimeoutError:
    """Return the error of a publish. ``refusal`` is why it never had a connection, if so."""
    next_step = "run clusterkit status to check for alarms and full queues"
    if refusal is None:
        return errors.PublishTimeoutError(_describe(problem, seconds, of_task=of_task), next_step=next_step)
    is_certificate = causes.of(refusal) == causes.CERTIFICATE
    return errors.PublishTimeoutError(
        f"the broker cannot be reached: {causes.explained(refusal)}",
        next_step="export this program's files again" if is_certificate else "run clusterkit status",
    )


def _describe(problem: Exception, seconds: float | None, *, of_task: bool) -> str:
    if isinstance(problem, MessageNacked):
        return "the broker refused the message: the queue is full"
    if isinstance(problem, TimeoutError) and seconds is not None:
        return (
            f"the broker did not confirm the message within {seconds:g} s: an alarm is blocking publishers,"
            f" or the broker cannot be reached{'; the task may still run' if of_task else ''}"
        )
    return f"the broker cannot be reached: {problem}"
