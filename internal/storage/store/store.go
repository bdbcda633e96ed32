// Package store keeps the data that must outlive a process, as named objects that are created
// once and never changed. It doesn't interpret their content. Package store/storeurl opens a store
// by its path or URL.
package store

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"strings"
	"time"
)

var (
	// ErrExists means that Create found an object with the same name.
	ErrExists = errors.New("the object exists")
	// ErrMissing means that Read found no object with the name.
	ErrMissing = errors.New("no such object")
	// ErrInvalidName means that a name is invalid. See CheckName.
	ErrInvalidName = errors.New("invalid object name: use at most 600 bytes, in parts separated by slashes; a part has 1 to 200 of the characters a-z A-Z 0-9 - _ . and no dot at either end")
)

// Store holds objects. It is safe for concurrent use by goroutines, processes and machines. A
// name is a relative path with slashes, such as "log/0000000042"; see CheckName. An object's
// name can't also be the folder of other objects.
type Store interface {
	// Create atomically creates an object, and returns once it is durable. If several callers
	// create the same name, exactly one succeeds. The others get ErrExists, and the existing
	// object is then durable, too. After any other error the object may or may not exist:
	// create it again or read it to find out.
	Create(ctx context.Context, name string, content io.Reader) error
	// Read returns length bytes of an object from an offset, or fewer at the object's end. A
	// negative length reads to the end. The caller closes the reader.
	Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error)
	// List returns the objects whose names start with prefix and sort after the given name, in
	// byte order. Objects that are created or deleted concurrently may or may not appear.
	List(ctx context.Context, prefix, after string) iter.Seq2[Object, error]
	// Delete removes an object. Deleting a missing object succeeds. A deletion is not durable:
	// the object may reappear after a machine crash.
	Delete(ctx context.Context, name string) error
	// Close releases the store's connections and files.
	Close() error
}

// Object is an entry of a listing.
type Object struct {
	Name       string
	Size       int64     // in bytes
	ModifiedAt time.Time // by the store's clock
}

const (
	maxNameBytes        = 600 // buckets allow 1,024, including the store's prefix
	maxNameSegmentBytes = 200 // file systems allow 255
)

// CheckName returns ErrInvalidName if a name is invalid. A valid name means the same in every kind of
// store, and can't escape from a folder.
func CheckName(name string) error {
	if len(name) > maxNameBytes {
		return fmt.Errorf("%q: %w", name, ErrInvalidName)
	}
	for segment := range strings.SplitSeq(name, "/") {
		if !isValidNameSegment(segment) {
			return fmt.Errorf("%q: %w", name, ErrInvalidName)
		}
	}
	return nil
}

func isValidNameSegment(segment string) bool {
	hasValidLength := segment != "" && len(segment) <= maxNameSegmentBytes
	hasDotAtEitherEnd := strings.Trim(segment, ".") != segment
	return hasValidLength && !hasDotAtEitherEnd && !strings.ContainsFunc(segment, isForbiddenNameRune)
}

func isForbiddenNameRune(r rune) bool {
	isLetter := 'a' <= r && r <= 'z' || 'A' <= r && r <= 'Z'
	isDigit := '0' <= r && r <= '9'
	return !isLetter && !isDigit && r != '-' && r != '_' && r != '.'
}

// CrossesNetwork reports whether a store's objects travel over a network, so that compressing them
// saves time. A store without a CrossesNetwork method is local.
func CrossesNetwork(s Store) bool {
	reporter, ok := s.(interface{ CrossesNetwork() bool })
	return ok && reporter.CrossesNetwork()
}
