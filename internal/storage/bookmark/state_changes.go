package bookmark

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"
	"sync"

	"golang.org/x/sync/errgroup"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// A stream whose function keeps state per key stores the changes to that state in its bookmark's folder, in objects
// that are numbered by epoch (the interval between two checkpoints). The offsets that the stream commits to its output
// refer to these objects, but the bookmark's commits don't. The bookmark's garbage collection therefore ignores them,
// and the stream deletes them itself.

const (
	stateChangesPrefix = "changes-"
	// stateChangesNameFormat is the format for the name of such an object, from the stream's epoch and a random string.
	stateChangesNameFormat = stateChangesPrefix + "%020d-%s"
	// maxConcurrentDeletes is how many objects are deleted at once. A stream writes several each second.
	maxConcurrentDeletes = 16
)

var stateChangesNamePattern = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`^changes-[0-9]{20}-[0-9a-z]{26}$`) })

// StateChangesRef refers to an object with changes of a stream's state. Committed offsets store it as JSON.
type StateChangesRef struct {
	// Bookmark is the ID of the bookmark that has the object.
	Bookmark string
	Name     string
	Bytes    int64
	Checksum uint32
}

// PutStateChanges stores the changes of a stream's state up to an epoch, in the bookmark with the given ID.
func PutStateChanges(ctx context.Context, s store.Store, id string, epoch uint64, content io.Reader) (StateChangesRef, error) {
	name := fmt.Sprintf(stateChangesNameFormat, epoch, strings.ToLower(rand.Text()))
	counted := &checksumReader{source: content}
	err := s.Create(ctx, bookmarkFolder(id)+name, counted)
	return StateChangesRef{Bookmark: id, Name: name, Bytes: counted.bytesRead, Checksum: counted.checksum}, err
}

// Open returns a reader for the object, which fails at the end if the content doesn't match its checksum. The error is
// store.ErrDamaged if the object is missing. The reference is validated first, because it may come from an output that
// others can write to.
func (r StateChangesRef) Open(ctx context.Context, s store.Store) (io.ReadCloser, error) {
	if !IsValidID(r.Bookmark) || !stateChangesNamePattern().MatchString(r.Name) {
		return nil, fmt.Errorf("the output's committed offsets are %w: their reference to the stream's saved state is invalid", store.ErrDamaged)
	}

	from, err := s.Read(ctx, bookmarkFolder(r.Bookmark)+r.Name, 0, -1)
	if errors.Is(err, store.ErrMissing) {
		return nil, damageError(r.Bookmark, r.Name+" is missing")
	} else if err != nil {
		return nil, err
	}

	want := &workpb.BookmarkObject{Name: r.Name, Bytes: r.Bytes, Checksum: r.Checksum}
	return &verifyingReader{checksumReader{source: from}, from, r.Bookmark, want}, nil
}

// DeleteStateChanges deletes a bookmark's changes up to and including an epoch. If that fails, a later call deletes
// them.
func DeleteStateChanges(ctx context.Context, s store.Store, id string, epoch uint64) {
	// Epochs are padded with zeros, so the names sort by epoch.
	firstNameToKeep := bookmarkFolder(id) + fmt.Sprintf(stateChangesNameFormat, epoch+1, "")
	var group errgroup.Group
	group.SetLimit(maxConcurrentDeletes)
	for o, err := range s.List(ctx, bookmarkFolder(id)+stateChangesPrefix, "") {
		if err != nil || o.Name >= firstNameToKeep {
			break
		}
		group.Go(func() error { return s.Delete(ctx, o.Name) })
	}
	_ = group.Wait()
}
