"""Apache Kafka on loopback: two small brokers, whose jars Maven fetches. The first is also the controller."""

import shutil
import socket
import ssl
import subprocess
from pathlib import Path

from tests.processes.ports import free_port
from tests.support.programs import required
from tests.support.waiting import block_until

PASSWORD = "right-password"
_POM = """<project><modelVersion>4.0.0</modelVersion><groupId>t</groupId><artifactId>t</artifactId><version>1</version>
<dependencies><dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId>
<version>4.4.0</version></dependency></dependencies></project>"""
_CLASS_PATH = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:build-classpath"
_SMALL = ("-Xmx256m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")


class Kafka:
    """Broker 1 also listens at ``login`` for a password, and at ``tls`` for clients with the certificate ``ours``."""

    def __init__(self, directory: Path):
        self._directory = directory
        self._processes = {}
        self._ports = {1: free_port(), 2: free_port()}
        self.address = f"127.0.0.1:{self._ports[1]}"
        self.second = f"127.0.0.1:{self._ports[2]}"
        self.login = f"127.0.0.1:{free_port()}"
        self.tls = f"127.0.0.1:{free_port()}"
        (directory / "pom.xml").write_text(_POM)
        self._run(required("mvn"), "-B", "-q", _CLASS_PATH, "-Dmdep.outputFile=jars")
        self._java = required("java"), *_SMALL, "-cp", (directory / "jars").read_text()
        for name in ("ours", "theirs"):
            self._make_certificate(name)
        self._configure()

    def _run(self, *command):
        subprocess.run(command, cwd=self._directory, check=True)

    def _make_certificate(self, name):
        key = "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", f"{name}.key"
        names = "-subj", f"/CN={name}", "-addext", "subjectAltName=IP:127.0.0.1"
        self._run(required("openssl"), "req", "-x509", *key, *names, "-days", "2", "-out", f"{name}.crt")
        parts = [(self._directory / f"{name}.{kind}").read_text() for kind in ("key", "crt")]
        (self._directory / f"{name}.pem").write_text("".join(parts))

    def _configure(self):
        controller = f"127.0.0.1:{free_port()}"
        common = f"""
            controller.quorum.voters=1@{controller}
            controller.listener.names=CONTROLLER
            listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,LOGIN:SASL_PLAINTEXT,SSL:SSL
            num.partitions=3
            log.cleaner.enable=false
            broker.heartbeat.interval.ms=500
        """
        first = f"""
            process.roles=broker,controller
            listeners=PLAINTEXT://{self.address},CONTROLLER://{controller},LOGIN://{self.login},SSL://{self.tls}
            sasl.enabled.mechanisms=PLAIN
            listener.name.login.plain.sasl.jaas.config=\\
                org.apache.kafka.common.security.plain.PlainLoginModule required user_sink="{PASSWORD}";
            ssl.client.auth=required
            ssl.keystore.type=PEM
            ssl.keystore.location=ours.pem
            ssl.truststore.type=PEM
            ssl.truststore.location=ours.crt
        """
        second = f"process.roles=broker\nlisteners=PLAINTEXT://{self.second}"
        for node, own in ((1, first), (2, second)):
            (self._directory / f"config{node}").write_text(f"node.id={node}\nlog.dirs=data{node}\n{common}\n{own}")

    def context(self, *, trusts="ours", shows="ours"):
        context = ssl.create_default_context(cafile=self._directory / f"{trusts}.crt")
        if shows:
            context.load_cert_chain(self._directory / f"{shows}.pem")
        return context

    def start(self, node=1, *, empty=False):
        """Returns when the broker accepts connections."""
        data = self._directory / f"data{node}"
        if empty or not data.exists():
            shutil.rmtree(data, ignore_errors=True)
            cluster = "MkU3OEVBNTcwNTJENDM2Qg"
            self._run(*self._java, "kafka.tools.StorageTool", "format", "-t", cluster, "-c", f"config{node}")
        process = subprocess.Popen([*self._java, "kafka.Kafka", f"config{node}"], cwd=self._directory)
        self._processes[node] = process

        def listens():
            assert process.poll() is None, f"broker {node} has exited"
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", self._ports[node])) == 0

        block_until(listens)

    def kill(self, node=1):
        process = self._processes[node]
        process.kill()
        process.wait()

    def close(self):
        for node in self._processes:
            self.kill(node)
