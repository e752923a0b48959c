"""Shows in a browser what agents knew, did and changed; `statehousectl console` starts it."""
