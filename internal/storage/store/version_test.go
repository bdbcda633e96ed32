package store

import (
	"errors"
	"testing"
)

func TestStripFormatVersion_AcceptsOnlySupportedRange(t *testing.T) {
	const firstReleased = 3
	for format := range byte(formatVersion + 2) {
		message, err := StripFormatVersion([]byte{0, format, 'm'})
		if format < firstReleased || format > formatVersion {
			if !errors.Is(err, ErrUnsupportedFormat) {
				t.Errorf("format %d: got %v, want ErrUnsupportedFormat", format, err)
			}
		} else if err != nil || string(message) != "m" {
			t.Errorf("format %d: got %q, %v", format, message, err)
		}
	}
}
