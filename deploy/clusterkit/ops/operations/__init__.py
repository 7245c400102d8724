"""Operations that change a cluster: one module per command, plus shared helpers."""
