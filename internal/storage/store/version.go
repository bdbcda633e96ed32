package store

import (
	"errors"
	"fmt"
	"slices"
)

// version is the format of the protobuf messages that outlast a job: bookmarks, commit lists in an output, and the
// journals of runs. Raise it if an earlier build would misread the new ones. The log has a version of its own.
//
// A stored message begins with a zero byte and the version. No protobuf message begins with zero, so a message
// without this prefix is in format 1, and a binary that knows only format 1 can't parse the later ones.
const version = 3

// oldestVersion is the first format that CutVersion accepts. It stays when version is raised, so that stored messages
// survive an upgrade.
const oldestVersion = 3

// ErrVersion means that another version of Millrace has written an object, in a format that this one can't read.
var ErrVersion = errors.New("version of Millrace has written it")

// ErrNewer is the ErrVersion for a newer format. An old worker meets it during a rolling upgrade, when nothing is wrong
// with the object, so callers must not advise removing it.
var ErrNewer = fmt.Errorf("a newer %w", ErrVersion)

// AddVersion returns an encoded message in the form in which it is stored.
func AddVersion(message []byte) []byte { return slices.Concat([]byte{0, version}, message) }

// CutVersion reverses AddVersion. If the format is too old or new, the error matches ErrVersion. Its text refers to
// the object as "it", so the caller must name the object.
func CutVersion(data []byte) (message []byte, _ error) {
	found := byte(1)
	if len(data) >= 2 && data[0] == 0 {
		found = data[1]
	}
	if oldestVersion <= found && found <= version {
		return data[2:], nil
	}
	cause := ErrNewer
	if found < version {
		cause = fmt.Errorf("an older %w", ErrVersion)
	}
	return nil, fmt.Errorf("%w, in format %d, and this one reads format %d", cause, found, version)
}

// IsUnreadable reports whether an error means that an object is damaged, or has another version.
func IsUnreadable(err error) bool { return errors.Is(err, ErrDamaged) || errors.Is(err, ErrVersion) }
