# Gives every command a make target, so that tests have one way to run them all.
include Makefile
.PHONY: $(MAKECMDGOALS)
$(filter-out $(COMMANDS),$(MAKECMDGOALS)):
	@$(run)
