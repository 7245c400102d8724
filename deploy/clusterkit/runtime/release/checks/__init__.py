"""The findings of `clusterkit check`: `collect` gathers facts about an app, and `rules` judges them."""
