"""Runs Home Assistant Core in the working directory, with Home Assistant's own Python.

``hass`` would also need the frontend and some 100 further packages. This starts only the
integrations that the manual uses, a mock of a phone's notify action, and writes ``token`` when
the REST API is ready.
"""

import asyncio
import json
import logging
import os
from datetime import timedelta
from pathlib import Path

from homeassistant import bootstrap, config_entries, core, loader
from homeassistant.auth import auth_manager_from_config
from homeassistant.components.recorder import get_instance
from homeassistant.components.sensor.recorder import compile_statistics
from homeassistant.helpers import area_registry, device_registry, recorder
from homeassistant.setup import async_setup_component
from homeassistant.util import dt, yaml


async def main():
    hass = core.HomeAssistant(os.getcwd())
    hass.config.skip_pip = True
    loader.async_setup(hass)
    config = {
        "homeassistant": {},
        "http": {"server_host": "127.0.0.1"},
        "api": {},
        "recorder": {"commit_interval": 0},
        "mqtt": {},
        "automation": yaml.load_yaml("automations.yaml"),
    }
    hass.config_entries = config_entries.ConfigEntries(hass, config)
    await bootstrap.async_load_base_functionality(hass)
    hass.auth = await auth_manager_from_config(hass, [], [])
    recorder.async_initialize_recorder(hass)

    def mock_notify(call):
        with open("notifications.jsonl", "a") as file:
            print(json.dumps(call.data), file=file)

    def statistics(call):
        """Returns what the recorder would store for the last hour."""
        now = dt.utcnow()
        with recorder.session_scope(hass=hass, read_only=True) as session:
            compiled = compile_statistics(hass, session, now - timedelta(hours=1), now, {})
        return {
            one["meta"]["statistic_id"]: one["stat"].get("sum") for one in compiled.platform_stats
        }

    async def sums(call):
        await get_instance(hass).async_block_till_done()
        return await get_instance(hass).async_add_executor_job(statistics, call)

    @core.callback
    def move_to_hall(call):
        hall = area_registry.async_get(hass).async_create("Hall")
        devices = device_registry.async_get(hass)
        (entry,) = hass.config_entries.async_entries("mqtt")
        for device in device_registry.async_entries_for_config_entry(devices, entry.entry_id):
            devices.async_update_device(device.id, area_id=hall.id)

    hass.services.async_register("test", "move_to_hall", move_to_hall)
    hass.services.async_register("notify", "mobile_app_phone", mock_notify)
    hass.services.async_register("test", "sums", sums, supports_response="only")
    for domain in config:
        assert await async_setup_component(hass, domain, config), domain
    if not hass.config_entries.async_entries("mqtt"):
        flow = await hass.config_entries.flow.async_init("mqtt", context={"source": "user"})
        broker = {"broker": "127.0.0.1", "port": 1883, "username": "user", "password": "password"}
        broker["other_settings"] = {"set_client_cert": False, "set_ca_cert": "off"}
        await hass.config_entries.flow.async_configure(flow["flow_id"], broker)
    user = await hass.auth.async_create_system_user("test", group_ids=["system-admin"])
    token = hass.auth.async_create_access_token(await hass.auth.async_create_refresh_token(user))

    def on_started(event):
        Path("token.new").write_text(token)
        Path("token.new").rename("token")

    hass.bus.async_listen_once("homeassistant_started", on_started)
    await hass.async_run()


logging.basicConfig(level=logging.WARNING)
asyncio.run(main())
