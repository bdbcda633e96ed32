package sources

import (
	"cmp"
	"hash/fnv"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/jobspec"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// fingerprintBytes is how many bytes a fingerprint covers.
const fingerprintBytes = 4 << 10

// Fingerprint recognizes a fragment's content after a restart. By then its file may have been
// overwritten in place, or compressed by a log rotation.
type Fingerprint struct {
	// Sum is the hash of the fingerprintBytes before the offset At.
	Sum uint64 `json:",omitempty"`
	At  int64  `json:",omitempty"`
	// Archive is the key of the compressed file that holds the fragment, if any.
	Archive string `json:",omitempty"`
}

// Fingerprints returns the fingerprint of each fragment, for a checkpoint.
func (b *Buffer) Fingerprints() map[string]Fingerprint {
	b.lock.Lock()
	defer b.lock.Unlock()
	all := make(map[string]Fingerprint, len(b.files))
	for fragment, file := range b.files {
		if file.fingerprint != (Fingerprint{}) {
			all[fragment] = file.fingerprint
		}
	}
	return all
}

// SetFingerprint records a fragment's fingerprint.
func (b *Buffer) SetFingerprint(fragment string, f Fingerprint) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.files[fragment] = fileIdentity{b.files[fragment].name, f}
}

func (b *Buffer) fingerprint(fragment string) Fingerprint {
	b.lock.Lock()
	defer b.lock.Unlock()
	return b.files[fragment].fingerprint
}

func hash(text []byte) uint64 {
	sum := fnv.New64a()
	sum.Write(text)
	return sum.Sum64()
}

func (c *content) sumBefore(at int64) (uint64, error) {
	text, err := c.read(max(at-fingerprintBytes, 0), min(at, fingerprintBytes))
	return hash(text), err
}

// remember takes the fingerprint of an uncompressed file, as far as it was read.
func (r *tailer) remember(t *tail, file *content) error {
	if file.unpack != nil || t.read == 0 {
		return nil
	}
	sum, err := file.sumBefore(t.read)
	if err == nil {
		r.to.SetFingerprint(t.id, Fingerprint{Sum: sum, At: t.read})
	}
	return err
}

// resume continues a file at its position, or from its start if it was overwritten.
func (r *tailer) resume(key string, fragment *workpb.Fragment, file *content) (*tail, error) {
	emptied := 0
	for r.from[idOf(key, emptied+1)] > 0 || r.to.fingerprint(idOf(key, emptied+1)).At > 0 {
		emptied++
	}
	known := r.to.fingerprint(idOf(key, emptied))
	sum, err := file.sumBefore(known.At)
	if err != nil {
		return nil, err
	}
	if known.At > 0 && (sum != known.Sum || known.Archive != "") {
		emptied++
	}
	t := r.add(key, emptied, fragment)
	return t, r.remember(t, file)
}

// matchArchives makes each compressed file continue the fragment that it was made from, if that
// fragment's own file is gone. It runs once, before anything is read.
func (r *tailer) matchArchives() error {
	all, held := r.to.Fingerprints(), map[string]string{}
	var gone []string
	for id, f := range all {
		if t := r.known[keyOf(id)]; f.Archive != "" {
			held[f.Archive] = id
		} else if t == nil || t.id != id {
			gone = append(gone, id)
		}
	}
	slices.SortFunc(gone, func(a, b string) int { return cmp.Or(cmp.Compare(all[a].At, all[b].At), cmp.Compare(a, b)) })
	for _, t := range r.order {
		if !t.compressed() {
			continue
		}
		id := held[t.key]
		if id == "" && r.from[t.id] == 0 && len(gone) > 0 {
			var err error
			if id, err = r.original(t.of, gone); err != nil {
				return err
			}
			gone = slices.DeleteFunc(gone, func(other string) bool { return other == id })
		}
		if id != "" && id != t.id {
			r.to.Rest(t.id)
			r.begin(t, id)
		}
		r.to.SetFingerprint(t.id, Fingerprint{At: all[t.id].At, Archive: t.key})
	}
	return nil
}

// original returns the longest fragment that a compressed file starts with, or "". The
// candidates are sorted by length.
func (r *tailer) original(archive *workpb.Fragment, candidates []string) (found string, err error) {
	file, _, err := r.files.open(archive)
	if file == nil {
		return "", err
	}
	defer file.Close()
	start, err := file.read(0, idBytes)
	if err != nil {
		return "", err
	}
	firstLine := firstLineKey(start)
	for _, id := range candidates {
		if !strings.HasSuffix(keyOf(id), firstLine) {
			continue
		}
		known := r.to.fingerprint(id)
		if sum, err := file.sumBefore(known.At); err != nil {
			return "", err
		} else if sum == known.Sum {
			found = id
		}
	}
	return found, nil
}

// withoutUnfinished leaves compressed files that may still be written to a later run: they have
// just changed, and their originals still exist.
func (f *Files) withoutUnfinished(list []*workpb.Fragment) []*workpb.Fragment {
	if !f.Ends || f.Postponed == nil {
		return list
	}
	paths := map[string]bool{}
	for _, fragment := range list {
		paths[fragment.GetPath()] = true
	}
	var finished []*workpb.Fragment
	for _, fragment := range list {
		if _, original := jobspec.CompressionOf(fragment.GetPath()); original != fragment.GetPath() && paths[original] && justChanged(fragment) {
			f.Postponed(fragment.GetName(), "the file may still be being compressed")
		} else {
			finished = append(finished, fragment)
		}
	}
	return finished
}

func justChanged(of *workpb.Fragment) bool {
	return time.Since(time.Unix(0, of.GetModifiedUnixNanos())) < keptOpen
}
