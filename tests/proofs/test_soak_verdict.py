"""The soak's verdict on the samples of a process."""

from proofs.soak.resources import Sample, compare

LEVEL = Sample(rss_mib=150, descriptors=40, threads=5, cpu_s=0, pid=1)


def test_steady_growth_fails() -> None:
    """Over 40 minutes, it is half a MiB and a quarter of a descriptor per minute."""
    samples = [LEVEL._replace(rss_mib=150 + n / 12, descriptors=40 + n // 24) for n in range(240)]
    assert compare(samples)[2] == ["rss_mib", "descriptors"]


def test_peaks_pass() -> None:
    """A backup takes memory, descriptors and threads for a moment."""
    peak = LEVEL._replace(rss_mib=300, descriptors=80, threads=20)
    assert compare([LEVEL] * 200 + [peak] * 20 + [LEVEL] * 20)[2] == []
