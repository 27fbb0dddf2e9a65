"""Installing, upgrading and uninstalling with deploy/install-awide-cluster.sh."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest
import yaml

from controlplane.base.files import MARKER
from controlplane.cluster.settings import load_settings
from controlplane.fleet.agent.settings import AgentConfig
from controlplane.server.drives.saved import load_drives
from tests.support.installer import CONFIG, VENV, files, install, on_machine, run
from tests.support.paths import REPO_ROOT
from tests.support.saved_files import SAVED_AS
from tests.support.server_drives import drive_file

pytestmark = pytest.mark.usefixtures("installer_venv")

UNITS = sorted((REPO_ROOT / "deploy" / "systemd").glob("*.service"))
# Exposure limits of `systemd-analyze security` for units that need root or devices.
THRESHOLDS = {"akv-agent": "45", "akv-serve": "50"}


@pytest.fixture
def root(tmp_path: Path) -> Path:
    return tmp_path / "root"


def test_dry_run_lists_every_file_and_changes_nothing(root: Path) -> None:
    lines = install(root, "--dry-run")
    assert not root.exists()
    planned = {word for line in lines if line.startswith("would ") for word in line.split()}
    install(root)
    assert {f"/{name}" for name in files(root)} <= planned


def test_install_works_and_is_idempotent(root: Path) -> None:
    install(root, "--host", "storage-1")
    before = {name: (root / name).lstat().st_mtime_ns for name in files(root)}
    checked = subprocess.run(
        [root / "usr/local/bin/awide-cluster", "--config-dir", root / CONFIG, "--validate-config"],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert checked.stdout == "awide-cluster: the settings of host storage-1 are valid\n", checked.stderr
    assert (root / CONFIG / "awide-cluster.env").stat().st_mode & 0o777 == 0o640
    assert completions(root, "get_") == ["get_cluster", "get_members"]
    assert "--forget-cards" in completions(root, "remove_node", "--")

    assert install(root, "--host", "storage-1")[-1] == "nothing to do: the installation is complete"
    assert {name: (root / name).lstat().st_mtime_ns for name in files(root)} == before


def completions(root: Path, *words: str) -> list[str]:
    """Return the installed bash completions for `clustercli WORDS`."""
    script = root / "usr/share/bash-completion/completions/clustercli"
    shell_code = (
        f'. {script}; COMP_WORDS=(clustercli "$@"); COMP_CWORD=$#; '
        "$(complete -p clustercli | sed 's/.* -F \\([^ ]*\\) .*/\\1/') clustercli; "
        "printf '%s\\n' \"${COMPREPLY[@]}\""
    )
    environment = {**os.environ, "PATH": f"{root / 'usr/local/bin'}:{os.environ['PATH']}"}
    result = subprocess.run(
        ["bash", "-c", shell_code, "bash", *words],
        capture_output=True,
        text=True,
        env=environment,
        timeout=60,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout.split()


def test_reinstall_keeps_settings_and_replaces_units(root: Path) -> None:
    install(root)
    settings, unit = root / CONFIG / "awide-cluster.env", root / "etc/systemd/system/awide-cluster.service"
    settings.write_text("AWC_HOST=mine\nAWC_SECURITY=insecure-loopback\n")
    unit.write_text(unit.read_text().replace("User=awide", "User=outdated"))
    lines = install(root)
    assert settings.read_text() == "AWC_HOST=mine\nAWC_SECURITY=insecure-loopback\n"
    assert "update /etc/systemd/system/awide-cluster.service" in lines
    assert "kept /etc/adp/awide-cluster/awide-cluster.env" in lines
    assert "User=awide" in unit.read_text()


@pytest.mark.programs("perl")
def test_needrestart_skips_the_units_whose_restart_does_harm(root: Path) -> None:
    install(root)
    script = r"""
        do shift; die $@ if $@;
        my %rules = %{$nrconf{override_rc}};
        for my $unit (@ARGV) { print "$unit\n" if grep { $unit =~ /$_/ && !$rules{$_} } keys %rules }
    """
    rules = root / "etc/needrestart/conf.d/akv.conf"
    skipped = subprocess.check_output(
        ["perl", "-e", script, rules, *(unit.name for unit in UNITS)], text=True
    )
    assert skipped.split() == ["akv-serve.service", "akv-shards.service", "awide-cluster.service"]


def test_agent_settings_are_generated_once(root: Path) -> None:
    install(root, "--host", "storage-1")
    settings = root / "etc/akv/agent.yaml"
    config = AgentConfig.model_validate(yaml.safe_load(settings.read_text()))
    assert (config.node_id, config.address) == ("storage-1", "127.0.0.1")
    settings.write_text("node_id: mine\n")
    install(root, "--host", "storage-1")
    assert settings.read_text() == "node_id: mine\n"
    assert (root / "usr/local/bin/akv-agent").is_symlink()


@pytest.mark.parametrize(("way", "is_updated"), [("crlf", True), ("cr", False), ("utf-16", False)])
def test_old_address_of_the_agent_is_updated_or_reported(root: Path, way: str, is_updated: bool) -> None:
    common = ("--root", root, "--venv", VENV)
    assert run(*common, "--address", "192.0.2.11").returncode == 0
    settings = root / "etc/akv/agent.yaml"
    settings.write_bytes(SAVED_AS[way](settings.read_text()))
    output = run(*common, "--address", "192.0.2.12").stdout
    assert (yaml.safe_load(settings.read_bytes())["address"] == "192.0.2.12") == is_updated
    assert ("agent.yaml still has the old address" in output) != is_updated


def test_witness_with_non_loopback_address(root: Path) -> None:
    result = run("--root", root, "--venv", VENV, "--witness", "--address", "192.0.2.12")
    assert result.returncode == 0, result.stderr
    settings = (root / CONFIG / "awide-cluster.env").read_text().splitlines()
    assert {"AWC_WITNESS=1", "AWC_ADDRESS=192.0.2.12"} <= set(settings)
    assert not any(line.startswith("AWC_SECURITY") for line in settings)
    assert "AWC_EXPORTER_TLS=1" in settings
    flags = (root / CONFIG / "exporters.env").read_text()
    assert "AWC_EXPORTER_FLAGS=--tls-dir /var/lib/awide-exporter" in flags


def test_second_run_applies_or_refuses_each_option_that_differs(root: Path) -> None:
    common = ("--root", root, "--venv", VENV)
    assert "--address" in run(*common).stdout
    options = ("--host", "witness-1", "--address", "192.0.2.12", "--witness", "--group", "engines")
    assert run(*common, *options).returncode == 0
    settings = load_settings(root / CONFIG, {})
    assert (settings.host, settings.address, settings.witness) == ("witness-1", "192.0.2.12", True)
    assert yaml.safe_load((root / "etc/akv/agent.yaml").read_text())["address"] == "192.0.2.12"
    assert "AKV_SERVE_GROUP=engines" in (root / "etc/akv/serve.env").read_text()

    for invalid in ("192.0.2", "192.0.2.256", "192.0.2.1:5000", "::"):
        assert run(*common, "--address", invalid).returncode == 2
    with (root / "etc/akv/serve.env").open("a") as file:
        file.write("AKV_SERVE_ADDRESSES=--card-address rdma://192.0.2.12\n")
    assert "--card-address" in run(*common, "--address", "192.0.2.13").stderr
    (root / "etc/akv/serve.env").write_text("AKV_SERVE_FLAGS=--no-drives\nAKV_SERVE_GROUP=engines\n")

    (root / "var/lib/awide-cluster/member.json").touch()
    for refused in (["--host", "other"], ["--address", "192.0.2.13"], ["--insecure-loopback"]):
        result = run(*common, *refused)
        assert (result.returncode, result.stdout, refused[0] in result.stderr) == (2, "", True)
    assert "nothing to do" in run(*common, *options).stdout


def test_single_server_keeps_its_drives_and_settings_when_it_joins(root: Path, tmp_path: Path) -> None:
    common = ("--root", root, "--venv", VENV)
    settings = root / "etc/akv/serve.env"
    result = run(*common, "--group", "engines", "--capacity", "16M", drive_file(tmp_path / "card"))
    assert result.returncode == 0, result.stderr
    assert "nothing to do" in run(*common).stdout
    assert settings.read_text() == "AKV_SERVE_GROUP=engines\n"
    assert run(*common, "--witness").returncode == 2
    assert not (root / CONFIG).exists()
    drives = (root / "var/lib/akv/drives.json").read_text()

    settings.write_text(settings.read_text() + "MINE=1")
    assert run(*common, "--address", "192.0.2.10").returncode == 0
    flags = f"AKV_SERVE_FLAGS=--cluster-dir /{CONFIG}"
    assert settings.read_text().splitlines() == ["AKV_SERVE_GROUP=engines", "MINE=1", flags]
    assert (root / CONFIG / "card.secret").stat().st_mode & 0o777 == 0o640
    assert (root / "var/lib/akv/drives.json").read_text() == drives


def test_serve_env_is_read_as_systemd_reads_it(root: Path, tmp_path: Path) -> None:
    common = ("--root", root, "--venv", VENV)
    assert run(*common, "--group", "gpu", "--capacity", "16M", drive_file(tmp_path / "card")).returncode == 0
    settings = root / "etc/akv/serve.env"
    for text in (
        "AKV_SERVE_GROUP=gpu\n#AKV_SERVE_FLAGS=--no-drives\n ; AKV_SERVE_OPTIONS=--no-drives\n",
        "\ufeff# It's mine.\r\n\t AKV_SERVE_GROUP = gpu \r\n",
        "# It's mine.\rAKV_SERVE_FLAGS=\r\rAKV_SERVE_GROUP=gpu\r",
        "AKV_SERVE_GROUP=other\nAKV_SERVE_FLAGS=--no-drives\nAKV_SERVE_FLAGS=\nAKV_SERVE_GROUP='gpu'",
        'AKV_SERVE_OPTIONS="--workers 2\n  --metrics 127.0.0.1:1"\nAKV_SERVE_GROUP=g\\\npu\n',
    ):
        settings.write_text(text, encoding="utf-8")
        assert "nothing to do" in run(*common, "--group", "gpu").stdout, text
    assert run(*common, "--group", "other").returncode == 0
    assert settings.read_text().splitlines()[1:] == ['  --metrics 127.0.0.1:1"', "AKV_SERVE_GROUP=other"]

    settings.write_bytes(b"# M\xfcller\rAKV_SERVE_GROUP=gpu\rMINE=1\r")
    assert run(*common, "--group", "other").returncode == 0
    assert settings.read_bytes().splitlines() == [b"# M\xfcller", b"MINE=1", b"AKV_SERVE_GROUP=other"]

    settings.write_text('AKV_SERVE_OPTIONS="--peers a,b\n  --no-drives"\n')
    assert "requires drives" in run(*common, "--dwpd", "1").stderr


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"\nAKV_SERVE_FLAGS= # --no-drives\n", "serve.env:2: systemd reads this comment"),
        (b'AKV_SERVE_GROUP="gpu" # ours\n', "serve.env:1: systemd reads this comment"),
        (b"export AKV_SERVE_GROUP=gpu\n", "serve.env:1: systemd ignores a line that starts with export"),
        ("AKV_SERVE_GROUP=gpu\n".encode("utf-8-sig"), "serve.env:1: systemd ignores a setting after a byte"),
        ("AKV_SERVE_GROUP=gpu\n".encode("utf-16"), "serve.env:1: the file is not UTF-8"),
        (b"# Mine\nAKV_SERVE_GROUP=m\xfcller\n", "serve.env:2: the file is not UTF-8"),
        (b"# Mine\rexport AKV_SERVE_GROUP=gpu\r", "serve.env:2: systemd ignores a line that starts"),
        (b"AKV_SERVE_OPTIONS=--peers a \\\r\n  --no-drives\r\n", "serve.env:1: systemd continues a line"),
    ],
)
def test_line_that_systemd_would_misread_is_refused(root: Path, content: bytes, cause: str) -> None:
    (root / "etc/akv").mkdir(parents=True)
    (root / "etc/akv/serve.env").write_bytes(content)
    result = run("--root", root, "--venv", VENV)
    assert result.returncode == 2
    assert cause in result.stderr


def test_rating_is_checked_and_kept(root: Path, tmp_path: Path) -> None:
    common = ("--root", root, "--venv", VENV)
    assert run(*common, "--dwpd", "0.5", "--capacity", "16M", drive_file(tmp_path / "card")).returncode == 0
    assert run(*common, "--dwpd", "0").returncode == 2
    assert "nothing to do" in run(*common, "--dwpd", "0.5").stdout
    assert run(*common, "--address", "192.0.2.10").returncode == 0
    assert "AKV_SERVE_DWPD=0.5" in (root / "etc/akv/serve.env").read_text().splitlines()


def test_card_options_are_checked_and_kept(root: Path, tmp_path: Path) -> None:
    common = ("--root", root, "--venv", VENV)
    drives = ("--capacity", "16M", drive_file(tmp_path / "a"), drive_file(tmp_path / "b"))
    options = ("--drives-per-card", "1", "--drive-wait", "120")
    addresses = ("--card-address", "rdma://192.0.2.11", "--card-address", "2001:db8::1")
    for wrong in ("192.0.2.11:4420", "0.0.0.0", "tcp://192.0.2.11"):
        assert run(*common, "--card-address", wrong, *drives).returncode == 2
    assert run(*common, *options, *addresses, *drives).stdout.count("Card:") == 2
    assert (
        run(
            *common,
            "--address",
            "192.0.2.10",
            *drives,
            drive_file(tmp_path / "c"),
            drive_file(tmp_path / "d"),
        ).stdout.count("Card:")
        == 4
    )
    assert {
        "AKV_SERVE_DRIVE_WAIT=120",
        f"AKV_SERVE_ADDRESSES={' '.join(addresses)}",
    } <= set((root / "etc/akv/serve.env").read_text().splitlines())
    assert "nothing to do" in run(*common, "--drives-per-card", "1").stdout
    merged = run(*common, "--drives-per-card", "8").stdout
    assert merged.count("Card:") == 1
    assert "nothing to do" not in merged


def test_max_age_is_kept_until_it_is_off(root: Path, tmp_path: Path) -> None:
    common = ("--root", root, "--venv", VENV)
    run(*common, "--capacity", "16M", drive_file(tmp_path / "a"))
    for options, seconds in ((["--max-age", "90m"], 5400), ([], 5400), (["--max-age", "off"], 0)):
        assert ("nothing to do" in run(*common, *options).stdout) == (not options)
        assert load_drives(root / "var/lib/akv").max_age == seconds


def plain_tcp_environment(root: Path, unit: str) -> dict[str, str]:
    """Return the variables that a unit gets from its drop-ins."""
    texts = [file.read_text() for file in (root / f"etc/systemd/system/{unit}.service.d").glob("*.conf")]
    return dict(re.findall(r"^Environment=(\w+)=(.*)", "".join(texts), re.MULTILINE))


def test_plain_tcp_is_allowed_until_it_is_removed(root: Path) -> None:
    install(root)
    before = files(root)
    install(root, "--allow-plain-tcp")
    assert install(root)[-1] == "nothing to do: the installation is complete"
    assert load_settings(root / CONFIG, plain_tcp_environment(root, "awide-cluster")).allow_plain_tcp
    assert plain_tcp_environment(root, "akv-agent") == {AgentConfig.variables()["allow_plain_tcp"]: "true"}
    assert plain_tcp_environment(root, "akv-serve") == {"AKV_SERVE_PLAIN_TCP": "--allow-plain-tcp"}

    gateway = root / "etc/akv/gateway.yaml"
    gateway.write_text("allow_plain_tcp: true\n")
    assert any("/etc/akv/gateway.yaml has" in line for line in install(root, "--no-allow-plain-tcp"))
    gateway.unlink()
    assert files(root) == before


def test_foreign_drop_in_is_not_replaced(root: Path) -> None:
    name = "etc/systemd/system/akv-serve.service.d/akv-allow-plain-tcp.conf"
    put_foreign(root, name)
    assert run("--root", root, "--venv", VENV, "--allow-plain-tcp").returncode == 1
    assert files(root) == {name}


def test_uninstall_keeps_data_unless_purged(root: Path) -> None:
    install(root)
    (root / "var/lib/etcd/member").mkdir()
    (root / "var/lib/etcd/member/db").write_text("data")
    weights = root / "var/lib/akv/weights/model"
    weights.mkdir(parents=True)
    (weights / "a.safetensors").write_text("weights")
    (root / "var/lib/akv/agent").mkdir()
    (root / "var/lib/akv/agent" / MARKER).touch()
    (root / "var/lib/akv/agent/incarnation").write_text("1")
    unrelated = root / "usr/local/bin/other"
    unrelated.write_text("")
    assert run("uninstall", "--root", root, "--dry-run").returncode == 0
    result = run("uninstall", "--root", root)
    assert result.returncode == 0, result.stderr
    left = files(root)
    assert {f"{CONFIG}/awide-cluster.env", "var/lib/etcd/member/db", "usr/local/bin/other"} <= left
    assert not any("systemd" in name or name.startswith("usr/share") for name in left)

    install(root)
    assert run("uninstall", "--root", root, "--purge").returncode == 0
    assert files(root) == {"usr/local/bin/other", "var/lib/akv/weights/model/a.safetensors"}
    assert run("uninstall", "--root", root).stdout == "nothing to do: it is not installed\n"


def enabled(machine: Path) -> set[str]:
    return set((machine / "bin" / "systemctl.enabled").read_text().split())


@pytest.mark.root
def test_only_a_cluster_host_gets_etcd(machine: Path, tmp_path: Path) -> None:
    programs = tmp_path / "venv/bin"
    programs.mkdir(parents=True)
    for program in (VENV / "bin").iterdir():
        if program.name != "etcd":
            (programs / program.name).symlink_to(program)
    gateway = ("--venv", str(programs.parent), "--dry-run", "--no-start")
    step = f"would install etcd into {programs}"
    assert step not in on_machine(machine, *gateway)[0]
    assert step in on_machine(machine, *gateway, "--host", "storage-1")[0]


@pytest.mark.root
def test_an_upgrade_drains_running_cards_first_and_survives_a_failed_drain(machine: Path) -> None:
    install = ("--venv", str(VENV), "--host", "storage-1")
    step = "drain the cards of this host"
    assert step not in on_machine(machine, *install)[0]
    subprocess.run([machine / "bin/systemctl", "enable", "akv-serve.service"], check=True)
    unit = machine / "etc/systemd/system/awide-cluster.service"
    unit.write_text(unit.read_text() + "# outdated\n")
    assert f"would {step}" not in on_machine(machine, *install, "--dry-run")[0]  # Only a gateway runs.
    (machine / "etc/akv/serve.env").write_text(f"AKV_SERVE_FLAGS=--cluster-dir /{CONFIG}\n")
    assert f"would {step}" not in on_machine(machine, *install, "--dry-run", "--drain-seconds", "0")[0]
    lines, _ = on_machine(machine, *install)
    assert lines.index(step) < lines.index("restart awide-cluster.service")


@pytest.mark.root
def test_a_change_of_plain_tcp_restarts_the_gateway_and_the_agent(machine: Path) -> None:
    gateway = ("--venv", str(VENV), "--no-start")
    on_machine(machine, *gateway)
    for unit in ("akv-serve.service", "akv-agent.service"):
        subprocess.run([machine / "bin/systemctl", "enable", unit], check=True)
    for option in ("--allow-plain-tcp", "--no-allow-plain-tcp"):
        _, calls = on_machine(machine, *gateway, option)
        assert calls == ["daemon-reload", "restart akv-agent.service akv-serve.service"]


@pytest.mark.root
def test_reinstall_keeps_witness_role(machine: Path) -> None:
    always = {"awide-cluster.service", "akv-ping-exporter.service"}
    venv = ("--venv", str(VENV))
    on_machine(machine, *venv, "--witness")
    assert enabled(machine) == always | {"akv-witness-exporter.service"}
    lines, calls = on_machine(machine, *venv)
    assert lines[-1] == "nothing to do: the installation is complete"
    assert calls == []

    settings = machine / CONFIG / "awide-cluster.env"
    settings.write_text(settings.read_text().replace("AWC_WITNESS=1", 'AWC_WITNESS="0"'))
    on_machine(machine, *venv)
    assert enabled(machine) == always | {"akv-card-exporter.service"}


@pytest.mark.root
def test_uninstall_stops_all_units(machine: Path) -> None:
    on_machine(machine, "--venv", str(VENV))
    _, calls = on_machine(machine, "uninstall")
    stopped = [call.removeprefix("stop ") for call in calls if call.startswith("stop ")]
    assert stopped == [unit.name for unit in UNITS]
    assert [call for call in calls if call.startswith("disable")] == [
        f"disable --quiet {unit.name}" for unit in UNITS
    ]
    assert enabled(machine) == set()
    assert not list((machine / "etc/systemd/system").glob("akv-*"))


def put_foreign(root: Path, name: str) -> Path:
    path = root / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("theirs")
    return path


def purge(root: Path) -> None:
    result = run("uninstall", "--root", root, "--purge")
    assert result.returncode == 0, result.stderr


def test_purge_of_a_single_server_keeps_foreign_data(root: Path, tmp_path: Path) -> None:
    foreign = {
        "var/lib/etcd/member/snap/db",
        "var/log/adp/card.log",
        "opt/awide/driver",
        "etc/akv/agent.yaml",
        "var/lib/akv/engines/theirs",
    }
    for name in foreign:
        put_foreign(root, name)
    assert (
        run("--root", root, "--venv", VENV, "--capacity", "16M", drive_file(tmp_path / "card")).returncode
        == 0
    )
    purge(root)
    assert files(root) == foreign


@pytest.mark.parametrize(
    ("name", "remedy"),
    [
        ("var/lib/etcd/member/snap/db", "AWC_DATA_DIR with --data-dir"),
        ("var/log/adp/card.log", "AWC_LOG_DIR with --log-dir"),
        ("srv/docker/awide/monitoring/prometheus.yml", "AWC_MONITORING_DIR with --monitoring-dir"),
        ("var/lib/awide-prometheus/wal", "rename it"),
        ("usr/local/bin/clustercli", "rename it"),
        ("etc/systemd/system/awide-cluster.service", "rename it"),
        ("usr/lib/systemd/system/akv-agent.service", "rename it"),
        ("etc/needrestart/conf.d/akv.conf", "rename it"),
        ("usr/lib/sysusers.d/awide.conf", "rename it"),
        ("usr/share/bash-completion/completions/clustercli", "rename it"),
    ],
)
def test_foreign_path_is_refused_before_any_change(root: Path, name: str, remedy: str) -> None:
    foreign = put_foreign(root, name)
    result = run("--root", root, "--venv", VENV, "--insecure-loopback")
    assert result.returncode == 1
    assert remedy in result.stderr
    assert files(root) == {name}
    purge(root)
    assert foreign.read_text() == "theirs"


def test_gateway_installs_beside_a_foreign_etcd(root: Path) -> None:
    database = root / "var/lib/etcd/member/snap/db"
    database.parent.mkdir(parents=True)
    database.write_text("kubeadm's")
    result = run("--root", root, "--venv", VENV, "--no-start")
    assert result.returncode == 0, result.stderr
    assert files(root / "var/lib/etcd") == {"member/snap/db"}
    assert run("uninstall", "--root", root, "--purge").returncode == 0
    assert files(root) == {"var/lib/etcd/member/snap/db"}


def test_purge_keeps_a_card_in_one_of_akvs_directories(root: Path) -> None:
    install(root, "--log-dir", "/srv/nvme")
    install(root, "--capacity", "256M", str(root / "srv/nvme"))
    assert run("uninstall", "--root", root, "--purge").returncode == 0
    assert files(root) == {"srv/nvme/akv.card"}


def test_foreign_link_is_neither_replaced_nor_removed(root: Path) -> None:
    link = root / "usr/local/bin/akv"
    link.parent.mkdir(parents=True)
    link.symlink_to("/opt/pipx/venvs/akv/bin/akv")
    assert run("--root", root, "--venv", VENV, "--insecure-loopback").returncode == 1
    purge(root)
    assert link.readlink() == Path("/opt/pipx/venvs/akv/bin/akv")


def test_data_directory_can_be_a_link_to_a_new_volume(root: Path) -> None:
    foreign = {"var/lib/etcd/member/snap/db", "volume/lost+found/1"}
    for name in foreign:
        put_foreign(root, name)
    (root / "data").symlink_to("volume")
    install(root, "--data-dir", "/data")
    assert "AWC_DATA_DIR=/data" in (root / CONFIG / "awide-cluster.env").read_text().splitlines()
    unit = (root / "etc/systemd/system/awide-cluster.service").read_text()
    assert "ReadWritePaths=/var/lib/awide-exporter /data /var/log/adp" in unit
    (root / "data/member").mkdir()
    (root / "data/member/db").touch()
    assert install(root)[-1] == "nothing to do: the installation is complete"
    assert run("--root", root, "--venv", VENV, "--data-dir", "/other").returncode == 2
    purge(root)
    assert files(root) == foreign


@pytest.mark.root
def test_services_keep_a_directory_that_was_emptied_with_its_marker(machine: Path) -> None:
    on_machine(machine, "--venv", str(VENV))
    logs = machine / "var/log/adp"
    assert (logs / MARKER).stat().st_uid == logs.stat().st_uid != 0
    (logs / MARKER).rename(logs / "etcd.log")
    put_foreign(logs, "notes")
    on_machine(machine, "--venv", str(VENV))
    on_machine(machine, "uninstall", "--purge")
    assert files(logs) == {"notes"}
    assert not (machine / "var/lib/etcd").exists()


@pytest.mark.root
def test_stale_marker_does_not_cover_the_data_of_another_user(root: Path) -> None:
    install(root)
    put_foreign(root, "var/lib/etcd/member/db")
    os.chown(root / "var/lib/etcd/member", 4242, 4242)
    result = run("--root", root, "--venv", VENV)
    assert (result.returncode, "AWC_DATA_DIR" in result.stderr) == (1, True)
    purge(root)
    assert files(root) == {"var/lib/etcd/member/db"}


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (["--frobnicate"], 2, "unknown option"),
        (["--root"], 2, "needs a value"),
        (["--root", "relative"], 2, "not an absolute path"),
        (["--root", "/tmp/x"], 2, "requires --venv"),
        (["--root", "/tmp/x", "--venv", "/nowhere"], 1, "has no program awide-cluster"),
        (["--address", "storage-1"], 2, "not a literal"),
        (["--address", "192.0.2.1", "--insecure-loopback"], 2, "loopback addresses only"),
        (["--host", "a/b"], 2, "not a host name"),
        (["--witness", "/dev/nvme1n1"], 2, "a witness has no cards"),
        (["--card-secret", "/dev/null"], 2, "holds no secret"),
        (["--drain-seconds", "2m"], 2, "from 0 to 3600"),
        (["--discard-blocks", "yes"], 2, "is not a token"),
        (["--max-age", "24", "/dev/nvme1n1"], 2, "is not a duration"),
        (["--max-age", "24h"], 2, "requires drives"),
        (["--purge"], 2, "requires uninstall"),
        (["--venv", "/v", "--from", "/f"], 2, "mutually exclusive"),
    ],
)
def test_usage_errors_are_one_line(arguments: list[str], code: int, message: str) -> None:
    result = run(*arguments)
    assert (result.returncode, result.stdout) == (code, "")
    assert message in result.stderr
    assert result.stderr.count("\n") == 1


@pytest.mark.programs("systemd-analyze")
@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.stem)
def test_units_are_valid_and_hardened(unit: Path) -> None:
    result = subprocess.run(
        ["systemd-analyze", "verify", unit], capture_output=True, text=True, timeout=60, check=False
    )
    # The programs are not installed on the test machine; any other warning is a failure.
    others = [line for line in result.stderr.splitlines() if "is not executable" not in line]
    assert others == []
    threshold = THRESHOLDS.get(unit.stem, "25")
    hardened = subprocess.run(
        ["systemd-analyze", "security", "--offline=yes", f"--threshold={threshold}", unit],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert hardened.returncode == 0, hardened.stdout.splitlines()[-1:]
