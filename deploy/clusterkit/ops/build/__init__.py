"""Artifacts that are built or downloaded on the control machine: releases, bundles, images, servers."""
