package logicalplan

import "testing"

func TestExceedsScale(t *testing.T) {
	for value, want := range map[string]bool{
		"9": false, "9.5": false, "9.500": false, "-9.55": true, " .05 ": true, "1_000.25": true, "1.255e2": false,
		"100e-3": false, "100e-4": true, "0e-9": false, "1e999999": false, "1e-99999999999": true, "": false, "1.2.34": false,
	} {
		if got := exceedsScale(value, 1); got != want {
			t.Errorf("exceedsScale(%q, 1) = %v, want %v", value, got, want)
		}
	}
}
