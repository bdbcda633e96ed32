package store

import (
	"errors"
	"testing"
)

func TestCutVersionAcceptsOnlyItsRange(t *testing.T) {
	const firstReleased = 3
	for format := range byte(version + 2) {
		message, err := CutVersion([]byte{0, format, 'm'})
		if format < firstReleased || format > version {
			if !errors.Is(err, ErrVersion) {
				t.Errorf("format %d: got %v, want ErrVersion", format, err)
			}
		} else if err != nil || string(message) != "m" {
			t.Errorf("format %d: got %q, %v", format, message, err)
		}
	}
}
