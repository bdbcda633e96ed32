package bookmark

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// A bookmark's state is stored as a sequence of immutable versions, state-1, state-2 and so on, of which the highest is
// current. To change the state, a writer creates the next version. The store lets only one writer create each name, so
// this is a compare-and-swap, and the loser reloads the state and tries again. Older versions are deleted later.
//
// Each version consists of a format version, a bookmarkpb.State and a CRC-32 of both.

const (
	stateObjectNameFormat = "state-%012d"
	// dataObjectNameFormat is the format for the name of a data object. The name has two parts: the number of the first
	// commit that may refer to the object, and a random string.
	dataObjectNameFormat = "data-%012d-%s"
	maxStateBytes        = 64 << 20
	// maxConflictRetries limits the attempts to read or change a state while other jobs keep changing it.
	maxConflictRetries = 16
)

// ErrConcurrentChange means that a bookmark or its output has changed since a draft was made.
var ErrConcurrentChange = errors.New("another job has changed the bookmark")

// stateVersion is the newest version of a bookmark's state, together with a listing of the bookmark's folder.
type stateVersion struct {
	*bookmarkpb.State
	number      uint64   // the version number; 0 if the bookmark doesn't exist
	objectNames []string // the names of the objects in the folder, sorted
}

// Load returns a bookmark's state. The state is empty if the store has no such bookmark.
func Load(ctx context.Context, s store.Store, id string) (*bookmarkpb.State, error) {
	v, err := loadLatestVersion(ctx, s, id)
	return v.State, err
}

func loadLatestVersion(ctx context.Context, s store.Store, id string) (v stateVersion, err error) {
	for range maxConflictRetries {
		// ErrMissing means that a newer version has replaced the version in the listing, so try again.
		if v, err = tryLoadLatestVersion(ctx, s, id); !errors.Is(err, store.ErrMissing) {
			break
		}
	}
	return v, err
}

// tryLoadLatestVersion lists a bookmark's folder, and reads the highest version in the listing.
func tryLoadLatestVersion(ctx context.Context, s store.Store, id string) (stateVersion, error) {
	v := stateVersion{State: &bookmarkpb.State{}}
	if !IsValidID(id) {
		return v, fmt.Errorf("%.100q is not the ID of a bookmark", id)
	}

	for o, err := range s.List(ctx, bookmarkFolder(id), "") {
		if err != nil {
			return v, err
		}
		name := strings.TrimPrefix(o.Name, bookmarkFolder(id))
		v.objectNames = append(v.objectNames, name)
		v.number = max(v.number, parseObjectNumber(name, "state"))
	}
	if v.number == 0 {
		return v, nil
	}

	data, err := store.ReadAll(ctx, s, bookmarkFolder(id)+fmt.Sprintf(stateObjectNameFormat, v.number), 0, maxStateBytes)
	if err != nil {
		return v, err
	}
	return v, decodeState(id, data, v.State)
}

// decodeState verifies and decodes one stored version of a bookmark's state.
func decodeState(id string, data []byte, into *bookmarkpb.State) error {
	body := data[:max(len(data)-crc32.Size, 0)]
	if len(body) == 0 || !bytes.Equal(appendChecksum(body), data) {
		return damageError(id, "its state doesn't match its checksum")
	}

	message, err := store.StripFormatVersion(body)
	if errors.Is(err, store.ErrNewerFormat) {
		return fmt.Errorf("the bookmark %s can't be read, because %w: upgrade Millrace on this machine, and run the job again", id, err)
	}
	if err != nil || proto.Unmarshal(message, into) != nil {
		return damageError(id, "its state can't be decoded")
	}
	return nil
}

// parseObjectNumber returns the number in an object's name. It returns 0 if the object is not of the given kind, such
// as "data".
func parseObjectNumber(name, kind string) (n uint64) {
	_, _ = fmt.Sscanf(name, kind+"-%d", &n)
	return n
}

func appendChecksum(body []byte) []byte {
	return binary.BigEndian.AppendUint32(slices.Clip(body), crc32.ChecksumIEEE(body))
}

func damageError(id, problem string) error {
	return fmt.Errorf("the bookmark %s is %w (%s): restore the store, or remove it with `millrace rm %[1]s` and build the output again with --overwrite",
		id, store.ErrDamaged, problem)
}

// updateState calls change on the newest version of a bookmark's state, and stores the result as the next version. It
// repeats this until change has no more effect, and returns the final version. A single successful Create would
// not prove that the change took effect: after a long freeze, a worker may create a version whose number was used
// and deleted long ago.
func updateState(ctx context.Context, s store.Store, id string, change func(stateVersion) error) (stateVersion, error) {
	for range maxConflictRetries {
		v, err := loadLatestVersion(ctx, s, id)
		if err != nil {
			return v, err
		}

		before := proto.CloneOf(v.State)
		if err := change(v); err != nil || proto.Equal(before, v.State) {
			return v, err
		}

		body, err := proto.Marshal(v.State)
		if err != nil {
			return v, err
		}
		name := bookmarkFolder(id) + fmt.Sprintf(stateObjectNameFormat, v.number+1)
		err = s.Create(ctx, name, bytes.NewReader(appendChecksum(store.PrependFormatVersion(body))))
		if err != nil && !errors.Is(err, store.ErrExists) {
			return v, err
		}
	}
	return stateVersion{}, ErrConcurrentChange
}

// deleteUnreferencedObjects deletes the older versions of the state, and the data objects that no commit can refer to
// any more. If a deletion fails, the next call tries again.
func (v stateVersion) deleteUnreferencedObjects(ctx context.Context, s store.Store) {
	used := slices.Concat(referencedObjectNames(v.GetDone()), referencedObjectNames(v.GetPending()))
	for _, name := range v.objectNames {
		versionNumber := parseObjectNumber(name, "state")
		isOldVersion := versionNumber > 0 && versionNumber < v.number

		// A data object with a higher commit number may belong to a job that is still running.
		commitNumber := parseObjectNumber(name, "data")
		isUnusedData := commitNumber > 0 && commitNumber <= v.GetDone().GetMarker().GetNumber() && !slices.Contains(used, name)
		if isOldVersion || isUnusedData {
			_ = s.Delete(ctx, bookmarkFolder(v.GetId())+name)
		}
	}
}

// referencedObjectNames returns the names of the data objects that a commit needs. The commit may be nil.
func referencedObjectNames(c *bookmarkpb.Commit) (names []string) {
	for _, part := range c.GetParts() {
		for _, o := range part.GetObjects() {
			names = append(names, o.GetName())
		}
	}
	for _, job := range c.GetKeptJobs() {
		names = append(names, job.GetObjects()...)
	}
	return names
}

// NewID returns an ID for a new unnamed bookmark. The ID has no commit yet. Runs with the same output usually get
// the same ID until one of them succeeds, so the successful run deletes the objects that the failed runs left
// behind. The second result is the ID of a previous bookmark for this output, or "".
func NewID(ctx context.Context, s store.Store, owner, output string) (id, earlier string, _ error) {
	for i := range maxConflictRetries {
		id := unnamedBookmarkID(owner, output, i)
		switch state, err := Load(ctx, s, id); {
		case errors.Is(err, store.ErrDamaged): // the ID is taken, so try the next one
		case err != nil, state.GetDone() == nil:
			return id, earlier, err
		}
		earlier = id
	}
	return unnamedBookmarkID(rand.Text()), earlier, nil
}

// Summary describes a bookmark. If the bookmark is unreadable, only the ID is set in State.
type Summary struct {
	*bookmarkpb.State
	// TotalBytes is the total size of the bookmark's objects.
	TotalBytes int64
}

// List returns a store's bookmarks, sorted by ID.
func List(ctx context.Context, s store.Store) (all []Summary, _ error) {
	var ids []string
	sizes := map[string]int64{}
	for o, err := range s.List(ctx, RootPrefix, "") {
		if err != nil {
			return nil, err
		}
		if id := IDFromObjectName(o.Name); id != "" {
			ids = append(ids, id)
			sizes[id] += o.Size
		}
	}

	for _, id := range slices.Compact(ids) {
		switch state, err := Load(ctx, s, id); {
		case store.IsUnreadable(err):
			all = append(all, Summary{&bookmarkpb.State{Id: id}, sizes[id]})
		case err != nil:
			return nil, err
		case state.GetId() != "":
			all = append(all, Summary{state, sizes[id]})
		}
	}
	return all, nil
}

// Remove deletes a bookmark. It deletes the versions of the state before the data objects, starting with the
// oldest version. So an interruption leaves the bookmark either whole or absent.
func Remove(ctx context.Context, s store.Store, id string) error {
	v, err := loadLatestVersion(ctx, s, id)
	if err != nil && !store.IsUnreadable(err) {
		return err
	}

	for _, name := range slices.DeleteFunc(v.objectNames, func(name string) bool { return parseObjectNumber(name, "state") == 0 }) {
		if err := s.Delete(ctx, bookmarkFolder(id)+name); err != nil {
			return err
		}
	}
	return store.DeleteAll(ctx, s, bookmarkFolder(id))
}
