"""Checks the address that this machine advertises to its peers."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator

from shoal.analysis.doctor.finding import Finding, fail, note, ok, warn
from shoal.analysis.doctor.network import Network
from shoal.worlds.process_addresses import as_torch_calls, is_loopback

CARRIER_NAT = ipaddress.ip_network("100.64.0.0/10")
DOCKER = ipaddress.ip_network("172.17.0.0/16")
CONTAINERS = ("docker", "br-", "veth", "cni", "flannel", "cali", "virbr", "vmnet", "podman", "lxc", "lxd")
TUNNELS = {"tailscale": "Tailscale", "wg": "WireGuard", "zt": "ZeroTier", "nebula": "Nebula", "tun": "", "utun": ""}
SLOW_NAMING_S = 0.5
_SET = "set SHOAL_INTERFACE to the interface that reaches the peers"


def check_addresses(network: Network) -> Iterator[Finding]:
    """Check the advertised address, IP versions and name resolution."""
    listed = "; ".join(f"{name} {', '.join(addresses) or '-'}" for name, addresses in network.interfaces.items())
    yield ok("interfaces", listed)
    yield _offered(network)
    yield from _families(network)
    yield from _own_name(network)
    yield from _naming(network)


def _offered(network: Network) -> Finding:
    where = network.coordinator
    if where is not None and not network.met:
        hint = "check the spelling, write the address instead of the name, or add it to /etc/hosts"
        return fail("address", f"the rendezvous host {where} does not resolve", hint)
    if network.refused is not None:
        return fail("address", f"SHOAL_INTERFACE={network.setting}: {network.refused.problem}", network.refused.hint)
    toward = f"route to {where}" if where else "route to other machines"
    if network.offered is None:
        made = fail if where else warn
        return made("address", f"there is no {toward}", f"connect this machine, or {_SET}")
    text = f"advertising {network.offered} ({network.interface(network.offered) or 'no interface'}, from "
    return _judge(network, network.offered, f"{text}{'SHOAL_INTERFACE' if network.setting else toward})")


def _judge(network: Network, address: str, text: str) -> Finding:
    """`text` names the address and why it was chosen."""
    at, name = ipaddress.ip_address(address.partition("%")[0]), network.interface(address) or ""
    if at.is_loopback:
        return _loopback(network, text)
    if at.is_link_local:
        return warn("address", f"{text}: link-local, so it is not routed", _SET)
    if name.startswith(CONTAINERS) or at in DOCKER:
        return warn(
            "address",
            f"{text}: a container bridge, which other machines cannot reach",
            f"{_SET}; inside a container, use the host's network (--network host)",
        )
    tunnel = next((kind or "a tunnel" for prefix, kind in TUNNELS.items() if name.startswith(prefix)), None)
    if tunnel:
        hint = "all peers must be in the same tunnel; its relay may be slow and its MTU small: test with --peer"
        return note("address", f"{text}: {tunnel}", hint)
    if at in CARRIER_NAT:
        hint = "only peers on the same network can connect to it: join all to one VPN, and test with --peer"
        return warn("address", f"{text}: behind carrier-grade NAT", hint)
    if at.is_private:
        return ok("address", f"{text}; a private address, for peers on the same network")
    return ok("address", text)


def _loopback(network: Network, text: str) -> Finding:
    """Loopback is fine if the user asked for it, and a likely mistake if a host name resolved to it."""
    where = (network.coordinator or "").partition(".")[0]
    if where == "localhost" or (network.coordinator or "") in network.met:
        return note("address", f"{text}: all workers must be on this machine", _SET)
    hint = "write the coordinator's address instead of its name, or fix /etc/hosts; or " + _SET
    return warn("address", f"{text}: only this machine can reach that", hint if network.coordinator else _SET)


def _families(network: Network) -> Iterator[Finding]:
    """IPv4-only and IPv6-only peers cannot reach each other."""
    known = [address for addresses in network.interfaces.values() for address in addresses if not is_loopback(address)]
    families = {":" in address for address in known}
    if len(families) == 1:
        only, other = ("IPv6", "IPv4") if True in families else ("IPv4", "IPv6")
        off = "; IPv6 is switched off (sysctl net.ipv6.conf.all.disable_ipv6)" if not network.ipv6 else ""
        yield note("families", f"this machine has {only} only: peers that have {other} only cannot reach it{off}")
    elif families:
        yield ok("families", "IPv4 and IPv6")


def _own_name(network: Network) -> Iterator[Finding]:
    """Shoal does not use the address that the host's own name resolves to, but other programs do."""
    hint = "Shoal is not affected; for other programs set GLOO_SOCKET_IFNAME, or fix /etc/hosts"
    if not network.resolved:
        yield note("host name", f"{network.name} does not resolve", hint)
    elif all(is_loopback(address) for address in network.resolved):
        text = f"{network.name} resolves to {network.resolved[0]}, which only this machine reaches"
        yield note("host name", text, hint)
    else:
        yield ok("host name", f"{network.name} is {', '.join(network.resolved)}")


def _naming(network: Network) -> Iterator[Finding]:
    """torch does a blocking reverse DNS lookup of every address that it connects to."""
    if network.called and network.naming_s > SLOW_NAMING_S:
        yield warn(
            "name server",
            f"reverse lookup of {network.called} takes {network.naming_s:.1f} s: every run starts that much later",
            f"add the line '{as_torch_calls(network.called)} workers-meet-here' to /etc/hosts",
        )
