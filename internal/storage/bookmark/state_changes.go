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
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// A stream whose function keeps state per key stores the changes to that state in its bookmark's folder, in objects
// that are numbered by epoch (the interval between two checkpoints). The offsets that the stream commits to its output
// refer to these objects, but the bookmark's commits don't. The bookmark's garbage collection therefore ignores them,
// and the stream deletes them itself. A stream without a bookmark stores the same objects in its job's folder. The
// dead letters that no checkpoint includes yet are stored in the same way.

const (
	stateChangesPrefix = "changes-"
	// stateChangesNameFormat is the format for the name of such an object, from the stream's epoch and a random string.
	stateChangesNameFormat = stateChangesPrefix + "%020d-%s"
	// maxConcurrentDeletes is how many objects are deleted at once. A stream writes several each second.
	maxConcurrentDeletes = 16
)

var stateChangesNamePattern = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`^changes-[0-9]{20}-[0-9a-z]{26}$`) })

// StateChangesFolder identifies the folder with the changes of a stream's state. Only one of its fields is set.
type StateChangesFolder struct {
	// Bookmark is the ID of the stream's bookmark.
	Bookmark string
	// Job is the number of the stream's job, if it has no bookmark.
	Job uint64 `json:",omitempty"`
}

func (f StateChangesFolder) prefix() string {
	if f.Job != 0 {
		return jobdata.StateChangesPrefix(f.Job)
	}
	return bookmarkFolder(f.Bookmark)
}

func (f StateChangesFolder) damageError(problem string) error {
	if f.Job == 0 {
		return damageError(f.Bookmark, problem)
	}
	return fmt.Errorf("the saved state of the stream's function is %w (%s%s): restore the store, or submit the stream as a new job",
		store.ErrDamaged, f.prefix(), problem)
}

// StateChangesRef refers to an object with changes of a stream's state. Committed offsets store it as JSON.
type StateChangesRef struct {
	StateChangesFolder
	Name     string
	Bytes    int64
	Checksum uint32
}

// PutStateChanges stores the changes of a stream's state up to an epoch.
func PutStateChanges(ctx context.Context, s store.Store, in StateChangesFolder, epoch uint64, content io.Reader) (StateChangesRef, error) {
	name := fmt.Sprintf(stateChangesNameFormat, epoch, strings.ToLower(rand.Text()))
	counted := &checksumReader{source: content}
	err := s.Create(ctx, in.prefix()+name, counted)
	return StateChangesRef{StateChangesFolder: in, Name: name, Bytes: counted.bytesRead, Checksum: counted.checksum}, err
}

// Open returns a reader for the object, which fails at the end if the content doesn't match its checksum. The error is
// store.ErrDamaged if the object is missing. The reference is validated first, because it may come from an output that
// others can write to.
func (r StateChangesRef) Open(ctx context.Context, s store.Store) (io.ReadCloser, error) {
	if r.Job == 0 && !IsValidID(r.Bookmark) || !stateChangesNamePattern().MatchString(r.Name) {
		return nil, fmt.Errorf("the output's committed offsets are %w: their reference to the stream's saved state is invalid", store.ErrDamaged)
	}

	from, err := s.Read(ctx, r.prefix()+r.Name, 0, -1)
	if errors.Is(err, store.ErrMissing) {
		return nil, r.damageError(r.Name + " is missing")
	} else if err != nil {
		return nil, err
	}

	want := &workpb.BookmarkObject{Name: r.Name, Bytes: r.Bytes, Checksum: r.Checksum}
	return &verifyingReader{checksumReader{source: from}, from, r.damageError, want}, nil
}

// DeleteStateChanges deletes a folder's changes up to and including an epoch. If that fails, a later call deletes
// them.
func DeleteStateChanges(ctx context.Context, s store.Store, in StateChangesFolder, epoch uint64) {
	// Epochs are padded with zeros, so the names sort by epoch.
	firstNameToKeep := in.prefix() + fmt.Sprintf(stateChangesNameFormat, epoch+1, "")
	var group errgroup.Group
	group.SetLimit(maxConcurrentDeletes)
	// The coordinator lists only whole folders for a worker.
	for o, err := range s.List(ctx, in.prefix(), in.prefix()+stateChangesPrefix) {
		if err != nil || o.Name >= firstNameToKeep {
			break
		}
		group.Go(func() error { return s.Delete(ctx, o.Name) })
	}
	_ = group.Wait()
}
