package store

import (
	"errors"
	"fmt"
	"slices"
)

// formatVersion is the format of the protobuf messages that outlast a job: bookmarks, commit lists in an output, and
// the journals of runs. Raise it if an earlier build would misread the new ones. The log has a version of its own.
//
// A stored message begins with a zero byte and the version. No protobuf message begins with zero, so a message
// without this prefix is in format 1, and a binary that knows only format 1 can't parse the later ones.
const formatVersion = 3

// minFormatVersion is the first format that StripFormatVersion accepts. It stays when formatVersion is raised, so that
// stored messages survive an upgrade.
const minFormatVersion = 3

// ErrUnsupportedFormat means that another version of Millrace has written an object, in a format that this one can't
// read.
var ErrUnsupportedFormat = errors.New("version of Millrace has written it")

// ErrNewerFormat is the ErrUnsupportedFormat for a newer format. An old worker meets it during a rolling upgrade, when
// nothing is wrong with the object, so callers must not advise removing it.
var ErrNewerFormat = fmt.Errorf("a newer %w", ErrUnsupportedFormat)

// PrependFormatVersion prefixes an encoded message with the current format version, for storing.
func PrependFormatVersion(message []byte) []byte {
	return slices.Concat([]byte{0, formatVersion}, message)
}

// StripFormatVersion reverses PrependFormatVersion. If the format is too old or new, the error matches
// ErrUnsupportedFormat. Its text refers to the object as "it", so the caller must name the object.
func StripFormatVersion(data []byte) (message []byte, _ error) {
	found := byte(1)
	if len(data) >= 2 && data[0] == 0 {
		found = data[1]
	}
	if minFormatVersion <= found && found <= formatVersion {
		return data[2:], nil
	}

	cause := ErrNewerFormat
	if found < formatVersion {
		cause = fmt.Errorf("an older %w", ErrUnsupportedFormat)
	}
	return nil, fmt.Errorf("%w, in format %d, and this one reads format %d", cause, found, formatVersion)
}

// IsUnreadable reports whether an error means that an object is damaged, or has an unsupported format version.
func IsUnreadable(err error) bool {
	return errors.Is(err, ErrDamaged) || errors.Is(err, ErrUnsupportedFormat)
}
