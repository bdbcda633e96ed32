package store

import (
	"errors"
	"fmt"
	"slices"
)

// formatVersion is the format of the protobuf messages that outlast a job: bookmarks, commit lists in an output, and
// the journals of runs. Raise it if an earlier build would misread the new ones. The log has a version of its own.
//
// A stored message begins with a zero byte and the version.
const formatVersion = 3

// ErrNewerFormat means that an object has a format that this build can't read yet. An old worker meets it during a
// rolling upgrade, when nothing is wrong with the object, so callers must not advise removing it.
var ErrNewerFormat = errors.New("a newer version of Millrace has written it")

// PrependFormatVersion prefixes an encoded message with the current format version, for storing.
func PrependFormatVersion(message []byte) []byte {
	return slices.Concat([]byte{0, formatVersion}, message)
}

// StripFormatVersion reverses PrependFormatVersion. Its error matches ErrNewerFormat or ErrDamaged. The text refers to
// the object as "it", so the caller must name the object.
func StripFormatVersion(data []byte) (message []byte, _ error) {
	if len(data) < 2 || data[0] != 0 {
		return nil, fmt.Errorf("it has no format version: %w", ErrDamaged)
	}
	if data[1] > formatVersion {
		return nil, fmt.Errorf("%w, in format %d, and this one reads format %d", ErrNewerFormat, data[1], formatVersion)
	}
	return data[2:], nil
}

// IsUnreadable reports whether an error means that an object is damaged, or has a newer format.
func IsUnreadable(err error) bool {
	return errors.Is(err, ErrDamaged) || errors.Is(err, ErrNewerFormat)
}
