package store

import (
	"errors"
	"testing"
)

func TestStripFormatVersion_TellsNewerFormatFromDamage(t *testing.T) {
	if message, err := StripFormatVersion([]byte("\x00\x03m")); err != nil || string(message) != "m" {
		t.Errorf("format 3: got %q, %v", message, err)
	}
	for data, want := range map[string]error{
		string([]byte{0, formatVersion + 1, 'm'}): ErrNewerFormat, "": ErrDamaged, "\x00": ErrDamaged, "message": ErrDamaged,
	} {
		if _, err := StripFormatVersion([]byte(data)); !errors.Is(err, want) {
			t.Errorf("%q: got %v, want %v", data, err, want)
		}
	}
}
