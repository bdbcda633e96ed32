package sources

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/roots"
	"github.com/millrace/millrace/worker/source"
)

const (
	// listEvery is how often new files are looked for.
	listEvery = time.Second
	// listAgain is how often a list is tried while files are renamed just then.
	listAgain = 10
	// settled is how long ago a file must have changed to be taken for the same by its size and
	// time, which some disks write down in seconds.
	settled = 3 * time.Second
	// lookEvery is how often files are asked whether they have grown.
	lookEvery = 20 * time.Millisecond
	// chunkBytes is how much of a file is read at a time, so that all of them go on.
	chunkBytes = 1 << 20
	// keptOpen is how long a file may not have grown and still be kept open, and mostOpen how
	// many are for longer: who renames a log may yet write to it, and nobody lists it then.
	keptOpen = time.Minute
	mostOpen = 100
	// idBytes is how much of its first record tells a file from another that has taken its
	// place.
	idBytes = 256
	// headBytes is how much of a file its header is looked for in.
	headBytes = 64 << 10
	// lastBytes is how much of what was read last tells whether what has come follows it.
	lastBytes = 64
)

// Files are files that grow, and those that come: all that a job names, its folders and
// patterns included. A file is known by what it is, and not by its name: one that was
// renamed is read on, and one that was emptied or replaced is read from its start.
type Files struct {
	Source *pb.Source
	Roots  *roots.Roots
	// Ends says that the input ends with what the files have.
	Ends bool
	// Postponed is set if a later run continues. Input that may still be written is then left for
	// that run, and Postponed is called with the file's name and the reason.
	Postponed func(name, reason string)
}

// list lists the files that there are now. What names none yet is left out.
func (f *Files) list(ctx context.Context) (all []*pb.Fragment, err error) {
	for _, name := range f.Source.GetFiles() {
		of := proto.CloneOf(f.Source)
		of.Files = []string{name}
		var list []*pb.Fragment
		for range listAgain {
			if list, err = source.List(ctx, of, source.Options{Roots: f.Roots}); !errors.Is(err, fs.ErrNotExist) {
				break
			}
		}
		if problem, is := errors.AsType[*source.Problem](err); err != nil && (!is || problem.Kind != source.NoMatch) {
			return nil, err
		}
		all = append(all, list...)
	}
	return all, nil
}

// Sample gives the start of the first file that has a record.
func (f *Files) Sample(ctx context.Context) ([]byte, string, error) {
	for {
		list, err := f.list(ctx)
		if err != nil {
			return nil, "", err
		}
		for i, fragment := range list {
			text, err := f.start(fragment)
			switch {
			case errors.Is(err, errNoText) && i == len(list)-1:
				return nil, "", processor.Fatal("%s can't be followed: %v. To process the existing data, remove `follow` (--follow, --until)", fragment.GetName(), err)
			case errors.Is(err, errNoText):
			case err != nil || len(text) > 0:
				return text, fragment.GetPath(), err
			}
		}
		if f.Ends {
			return nil, "", processor.Fatal("no file has a record yet")
		}
		select {
		case <-time.After(listEvery / 4):
		case <-ctx.Done():
			return nil, "", context.Cause(ctx)
		}
	}
}

func (f *Files) start(fragment *pb.Fragment) ([]byte, error) {
	file, _, err := f.open(fragment)
	if err != nil || file == nil {
		return nil, err
	}
	defer file.Close()
	for n := int64(sampled); ; n *= 4 {
		text, err := file.read(0, n)
		all := int64(len(text)) < n
		switch {
		case err != nil || f.Ends && all:
			return text, err
		case all || len(source.WholeLines(text)) > 0 || n > source.MaxRecordBytes(f.Source):
			return whole(text), nil
		}
	}
}

// Since returns the ends of files that have not grown since a moment, and of all that there
// are where that is now: behind their last whole records.
func (f *Files) Since(ctx context.Context, at time.Time) (Positions, error) {
	list, err := f.list(ctx)
	positions := Positions{}
	for _, fragment := range list {
		if err == nil {
			err = f.passOver(fragment, at, positions)
		}
	}
	return positions, err
}

func (f *Files) passOver(of *pb.Fragment, at time.Time, positions Positions) error {
	file, key, err := f.open(of)
	if errors.Is(err, errNoText) || err == nil && file == nil {
		return nil
	}
	if err != nil {
		return err
	}
	defer file.Close()
	if time.Since(at) > listEvery && !time.Unix(0, of.GetModifiedUnixNanos()).Before(at) {
		return nil
	}
	if file.unpack != nil {
		positions[key] = file.size(of)
		return nil
	}
	end := of.GetSizeBytes()
	last, err := file.read(max(end-chunkBytes, 0), min(end, chunkBytes))
	positions[key] = end - int64(len(last)-len(source.WholeLines(last)))
	return err
}

// Run follows the files.
func (f *Files) Run(ctx context.Context, text Text, from Positions, to *Buffer) error {
	r := &tailer{files: f, text: text, from: Positions{}, to: to, known: map[string]*tail{}}
	maps.Copy(r.from, from)
	defer r.close()
	var listed time.Time
	for {
		if now := time.Now(); now.Sub(listed) >= listEvery && (!f.Ends || listed.IsZero()) {
			if err := r.look(ctx); err != nil {
				return err
			}
			if listed.IsZero() {
				r.miss()
			}
			listed = now
		}
		grown, err := r.read(ctx)
		switch {
		case err != nil:
			return err
		case grown:
			continue
		case f.Ends:
			return r.finish(ctx)
		}
		select {
		case <-time.After(lookEvery):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// tailer reads files as they grow.
type tailer struct {
	files *Files
	text  Text
	from  Positions
	to    *Buffer
	known map[string]*tail // by their keys
	order []*tail          // as they were found
	open  int              // how many of them are
	paths map[string]entry // as they were listed last
}

// entry is what the list says of a path, and which file that is.
type entry struct {
	size, modified int64
	key            string
}

// tail is a file and how far it was read.
type tail struct {
	cutter
	key      string // what it is
	emptied  int    // how often it was emptied, and began as before
	id, name string
	of       *pb.Fragment // as it was listed
	file     *content     // nil while it doesn't grow
	size     int64        // when it was listed
	read     int64        // how much of it was read
	before   []byte       // the end of that; empty where all files end
	grew     time.Time
	gone     bool // nobody lists it any more
	replaced bool // by another that begins alike

	columns []string // its own, where those are others than the input's
}

// look finds files that are new, and those that have another name or none.
func (r *tailer) look(ctx context.Context) error {
	list, err := r.files.list(ctx)
	if err != nil {
		return err
	}
	seen, before := map[string]bool{}, r.paths
	r.paths = make(map[string]entry, len(list))
	for _, fragment := range r.files.withoutUnfinished(list) {
		if fragment.GetSizeBytes() == 0 {
			continue
		}
		now := entry{fragment.GetSizeBytes(), fragment.GetModifiedUnixNanos(), ""}
		now.key = before[fragment.GetPath()].key
		if t := r.known[now.key]; t != nil && !t.replaced && now == before[fragment.GetPath()] && time.Since(time.Unix(0, now.modified)) > settled {
			seen[now.key], r.paths[fragment.GetPath()], t.size = true, now, now.size
			continue
		}
		file, key, err := r.files.open(fragment)
		if errors.Is(err, errNoText) && r.files.Ends {
			return processor.Fatal("%s can't be read as a stream: %v. Leave it out, or unpack it", fragment.GetName(), err)
		}
		if err != nil && !errors.Is(err, errNoText) {
			return err
		}
		if file == nil {
			continue
		}
		size := file.size(fragment)
		now.key, seen[key] = key, true
		r.paths[fragment.GetPath()] = now
		t := r.known[key]
		if t == nil {
			t, err = r.resume(key, fragment, file)
		}
		follows := true
		if err == nil && size == t.read && fragment.GetModifiedUnixNanos() != t.of.GetModifiedUnixNanos() {
			_, follows, err = t.more(file)
		}
		if file.Close(); err != nil {
			return err
		}
		if size < t.read || t.replaced || !follows {
			t.close()
			t.size = t.read
			t = r.add(key, t.emptied+1, fragment)
		}
		t.of, t.size = fragment, size
	}
	if r.files.Ends {
		if err := r.matchArchives(); err != nil {
			return err
		}
	}
	r.markGone(seen)
	return nil
}

// markGone notes which files no longer exist, given the keys of the listed ones.
func (r *tailer) markGone(seen map[string]bool) {
	for _, t := range r.order {
		t.gone = !seen[t.key] || r.known[t.key] != t
	}
	for _, t := range r.order {
		if !t.gone || t.file != nil { // A file that was renamed out of the pattern may still grow.
			seen[keyOf(t.id)] = true
		}
	}
	for _, id := range r.to.list(seen) {
		delete(r.from, id)
	}
}

// miss says of files that were read before and are gone that nobody need wait for them.
func (r *tailer) miss() {
	there := map[string]bool{}
	for _, t := range r.order {
		there[t.id] = true
	}
	for id := range r.from {
		if !there[id] {
			r.to.Rest(id)
		}
	}
}

// add begins to follow a file.
func (r *tailer) add(key string, emptied int, fragment *pb.Fragment) *tail {
	t := &tail{key: key, emptied: emptied, name: fragment.GetName(), grew: time.Now()}
	r.known[key], r.order = t, append(r.order, t)
	r.begin(t, idOf(key, emptied))
	return t
}

// begin makes a file the fragment id, and moves to that fragment's position.
func (r *tailer) begin(t *tail, id string) {
	at := r.from[id]
	t.id, t.read, t.cutter = id, at, cutter{text: r.text, at: at, name: t.name, to: r.to}
	if at > 0 && !r.files.Ends {
		t.before = []byte{r.text.Newline()} // a position follows a line end
	}
	r.to.Expect(id)
}

func (t *tail) compressed() bool { return t.size == math.MaxInt64 }

// keyOf reverses idOf.
func keyOf(id string) string {
	key, _, _ := strings.Cut(id, "~")
	return key
}

// idOf tells what is in a file from what was there before it was emptied.
func idOf(key string, emptied int) string {
	if emptied == 0 {
		return key
	}
	return fmt.Sprintf("%s~%d", key, emptied)
}

// read reads on in all files that have grown, a chunk of each, and says whether any has.
func (r *tailer) read(ctx context.Context) (grown bool, err error) {
	r.open = 0
	for _, t := range r.order {
		if t.file != nil {
			r.open++
		}
	}
	kept := r.order[:0]
	for _, t := range r.order {
		more, err := r.readOn(ctx, t)
		if err != nil {
			return false, err
		}
		grown = grown || more
		if !more && t.gone && (t.file == nil || time.Since(t.grew) > keptOpen) {
			t.close()
			if r.known[t.key] == t && !t.replaced {
				delete(r.known, t.key)
				r.from[t.id] = t.at // where it goes on if it comes back
			}
			continue
		}
		kept = append(kept, t)
	}
	clear(r.order[len(kept):])
	r.order = kept
	return grown, nil
}

func (r *tailer) readOn(ctx context.Context, t *tail) (grown bool, err error) {
	if t.file == nil {
		if t.size <= t.read && (t.gone || r.files.Ends || r.open >= mostOpen) {
			r.to.Rest(t.id)
			return false, nil
		}
		file, key, err := r.files.open(t.of)
		if err != nil && !errors.Is(err, errNoText) {
			return false, err
		}
		if key != t.key { // another has its name by now; the next list tells where it is
			if file != nil {
				file.Close()
			}
			t.size = t.read
			r.to.Rest(t.id)
			return false, nil
		}
		t.file, r.open = file, r.open+1
		if err := t.names(r.files.Source); err != nil {
			return false, err
		}
	}
	chunk, follows, err := t.more(t.file)
	if err != nil {
		return false, err
	}
	if !follows {
		t.close()
		t.size, t.replaced = t.read, true
		return false, nil
	}
	if len(chunk) == 0 {
		if !r.files.Ends && t.holding() && time.Since(t.grew) > quietFor {
			records, from := t.last()
			return true, r.put(ctx, t, records, from)
		}
		r.to.Rest(t.id)
		if time.Since(t.grew) > keptOpen && r.open > mostOpen {
			t.close()
			r.open--
		}
		return false, nil
	}
	if key, _, err := identify(t.file.File, r.files.Ends); err != nil || key != t.key { // it was emptied, and has grown since
		t.close()
		t.size = t.read
		return false, err
	}
	t.read, t.grew = t.read+int64(len(chunk)), time.Now()
	if err := r.remember(t, t.file); err != nil {
		return false, err
	}
	if !r.files.Ends {
		t.before = append(t.before, chunk[max(len(chunk)-lastBytes, 0):]...)
		t.before = bytes.Clone(t.before[max(len(t.before)-lastBytes, 0):])
	} else if t.read >= t.size {
		t.close()
	}
	records, from := t.add(chunk)
	return true, r.put(ctx, t, records, from)
}

// put passes on the records that a file's cutter has just returned.
func (r *tailer) put(ctx context.Context, t *tail, records []byte, from int64) error {
	if len(records) == 0 {
		return nil
	}
	return r.to.Put(ctx, Piece{Fragment: t.id, Name: t.name, From: from, To: t.at, Columns: t.columns, Text: records, Came: time.Now()})
}

// more reads what has come, and says whether it follows what was read before: another file may
// begin with the same header, and lie in the same place.
func (t *tail) more(file *content) (chunk []byte, follows bool, err error) {
	size := t.size
	if info, err := file.Stat(); err == nil && file.unpack == nil {
		size = info.Size()
	}
	before := int64(len(t.before))
	chunk, err = file.read(t.read-before, before+min(chunkBytes, max(size-t.read, 0)))
	chunk, follows = bytes.CutPrefix(chunk, t.before)
	return chunk, follows, err
}

// finish gives the last records of files that end without a newline.
func (r *tailer) finish(ctx context.Context) error {
	for _, t := range r.order {
		reason := "the last line has no newline yet"
		if t.holding() {
			reason = "the last record may get more lines"
		}
		record, from := t.last()
		if len(record) == 0 {
			continue
		}
		if r.files.Postponed != nil && !t.compressed() && justChanged(t.of) {
			r.files.Postponed(t.name, reason)
			continue
		}
		if err := r.put(ctx, t, record, from); err != nil {
			return err
		}
		r.to.Rest(t.id)
	}
	return nil
}

// names reads the column names from the header.
func (t *tail) names(of *pb.Source) error {
	if len(t.text.Columns) == 0 {
		return nil
	}
	start, err := t.file.read(0, headBytes)
	if err != nil {
		return err
	}
	_, header := t.text.Head(start, false)
	text, err := source.Decoded(bytes.NewReader(header), of)
	if err == nil {
		start, err = io.ReadAll(text)
	}
	if err != nil {
		return err
	}
	names, _ := t.text.Fields(start)
	for i, name := range names {
		names[i] = strings.TrimSpace(name)
	}
	if len(header) > 0 && !slices.Contains(names, "") && !slices.EqualFunc(names, t.text.Columns, strings.EqualFold) {
		t.columns = names
	}
	return nil
}

func (t *tail) close() {
	if t.file != nil {
		t.file.Close()
		t.file = nil
	}
}

func (r *tailer) close() {
	for _, t := range r.order {
		t.close()
	}
}
