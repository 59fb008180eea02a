"""Temperatures and power of a board that is laid out in a folder, as a Jetson Orin has it."""

from pathlib import Path

from edgesdk.node.web.sensors import powers, temperatures


def put(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text + "\n")


def test_a_jetsons_rails_and_zones_are_read(tmp_path: Path) -> None:
    thermal, chip = tmp_path / "sys/class/thermal", tmp_path / "sys/class/hwmon/hwmon1"
    for number, (name, value) in enumerate([("gpu-thermal", 48250), ("cv0-thermal", -256000)]):
        put(thermal / f"thermal_zone{number}/type", name)
        put(thermal / f"thermal_zone{number}/temp", str(value))
    (thermal / "thermal_zone2").mkdir()  # asleep: there is nothing to read
    put(chip / "name", "ina3221")
    for key, value in (("in1_label", "VDD_IN"), ("in1_input", "19024"), ("curr1_input", "264")):
        put(chip / key, value)
    put(tmp_path / "sys/class/hwmon/hwmon2/name", "amdgpu")
    put(tmp_path / "sys/class/hwmon/hwmon2/power1_average", "11250000")
    assert temperatures(tmp_path) == {"gpu-thermal": 48.25}
    assert powers(tmp_path) == {"VDD_IN": 19.024 * 0.264, "amdgpu": 11.25}


def test_a_machine_without_sensors_has_none(tmp_path: Path) -> None:
    assert (temperatures(tmp_path), powers(tmp_path)) == ({}, {})
