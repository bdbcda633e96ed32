package fileid

import (
	"iter"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	bookmarkpb "github.com/millrace/millrace/internal/bookmarkv1"
)

// An input is lost if no present input lies in it or above it. Its files then show where it has moved. A folder's
// spelling shows that only if the user agrees, because another project may have a folder of the same name.
// Known paths follow the move, so each file keeps its path below its input.

// LostInput is the error for an input of the last run whose place among the present inputs is unknown.
type LostInput struct{ Folder string }

func (e *LostInput) Error() string { return "the input has none of the known files of " + e.Folder }

// upwards yields a path and all folders above it. The last is "" for a local path.
func upwards(path string) iter.Seq[string] {
	return func(yield func(string) bool) {
		for end := len(path); end >= 0 && yield(path[:end]); {
			end = strings.LastIndexByte(path[:end], '/')
		}
	}
}

// Deepest returns the longest key that is a path or a folder above it. Keys end without a slash.
func Deepest[V any](folders map[string]V, path string) (folder string, found bool) {
	for folder := range upwards(path) {
		if _, found := folders[folder]; found {
			return folder, true
		}
	}
	return "", false
}

func parent(path string) string { return path[:max(strings.LastIndexByte(path, '/'), 0)] }

// move replaces one folder by another in paths.
type move struct {
	from, to string
	shared   int // how many names below them agree
}

// moveOf returns the highest move that turns one path into another.
func moveOf(from, to string) move {
	m := move{from: from, to: to}
	for {
		name := m.from[len(parent(m.from)):]
		rest, agree := strings.CutSuffix(m.to, name)
		if !agree || len(name) < 2 {
			return m
		}
		m = move{parent(m.from), rest, m.shared + 1}
	}
}

// moves says where the lost inputs are now.
type moves struct {
	present map[string]bool   // the inputs
	targets map[string]string // by the old folders
}

func (m moves) apply(path string) string {
	from, hasMoved := Deepest(m.targets, path)
	if _, stays := Deepest(m.present, path); stays || !hasMoved {
		return path
	}
	return m.targets[from] + path[len(from):]
}

// applyAll returns the known files with their present paths. A file stays if another has that path.
func (m moves) applyAll(known []*bookmarkpb.KnownFile) []*bookmarkpb.KnownFile {
	if len(m.targets) == 0 {
		return known
	}
	taken := make(map[string]bool, len(known))
	for _, k := range known {
		taken[k.GetPath()] = true
	}
	known = slices.Clone(known)
	for i, k := range known {
		if path := m.apply(k.GetPath()); !taken[path] {
			known[i] = proto.CloneOf(k)
			known[i].Path, taken[path] = path, true
		}
	}
	return known
}

// add records the move of an input. Other folders beside it probably have moved too.
func (m moves) add(input string, by move) {
	m.targets[by.from] = by.to
	if strings.HasPrefix(input, by.from+"/") {
		m.targets[input] = by.to + input[len(by.from):]
	}
}

// lostInput is a lost input with known files.
type lostInput struct {
	*bookmarkpb.InputFolder
	best *move // nil without evidence
}

func (in *lostInput) consider(from, to string) {
	if m := moveOf(from, to); in.best == nil || m.shared > in.best.shared {
		in.best = &m
	}
}

func findMoves(known *bookmarkpb.KnownFiles, l Listing) (moves, error) {
	m := moves{present: pathsOf(l.Inputs), targets: map[string]string{}}
	lost := lostInputs(known, m.present)
	if len(lost) == 0 {
		return m, nil
	}
	if err := gatherEvidence(lost, known, l); err != nil {
		return m, err
	}
	paths := slices.Sorted(maps.Keys(lost))
	for _, path := range paths {
		if best := lost[path].best; best != nil {
			m.add(path, *best)
		}
	}
	namesakes := newFoldersByName(known, l)
	for _, path := range paths {
		namesake := namesakes[path[len(parent(path)):]]
		switch isEmptiedByShell := lost[path].GetOfFiles() && namesake == ""; { // a shell names no folder without files
		case lost[path].best != nil, m.apply(path) != path, isEmptiedByShell:
		case !l.AcceptsInputs:
			return m, &LostInput{path}
		case namesake != "":
			m.add(path, moveOf(path, namesake))
		}
	}
	return m, nil
}

func pathsOf(inputs []*bookmarkpb.InputFolder) map[string]bool {
	paths := map[string]bool{}
	for _, in := range inputs {
		paths[in.GetPath()] = true
	}
	return paths
}

// addUpwards adds a path and the folders above it to a set.
func addUpwards(set map[string]bool, path string) {
	for folder := range upwards(path) {
		if set[folder] {
			return
		}
		set[folder] = true
	}
}

// lostInputs returns the lost inputs with known files, by their paths.
func lostInputs(known *bookmarkpb.KnownFiles, present map[string]bool) map[string]*lostInput {
	abovePresent, aboveKnown, lost := map[string]bool{}, map[string]bool{}, map[string]*lostInput{}
	for path := range present {
		addUpwards(abovePresent, path)
	}
	for _, k := range known.GetFiles() {
		addUpwards(aboveKnown, parent(k.GetPath()))
	}
	for _, in := range known.GetInputs() {
		if _, inPresent := Deepest(present, in.GetPath()); !inPresent && !abovePresent[in.GetPath()] && aboveKnown[in.GetPath()] {
			lost[in.GetPath()] = &lostInput{InputFolder: in}
		}
	}
	return lost
}

// gatherEvidence gives each lost input the move that keeps the most names.
func gatherEvidence(lost map[string]*lostInput, known *bookmarkpb.KnownFiles, l Listing) error {
	bySpelling := map[string]string{}
	for _, in := range l.Inputs {
		bySpelling[in.GetSpelling()] = in.GetPath()
	}
	for path, in := range lost {
		if now, found := bySpelling[in.GetSpelling()]; found && (l.AcceptsInputs || in.GetOfFiles()) {
			in.consider(path, now)
		}
	}
	files := slices.Clone(known.GetFiles())
	for i, k := range files {
		if _, isLost := Deepest(lost, k.GetPath()); isLost && k.GetGone() { // its input may have moved before the last run
			files[i] = proto.CloneOf(k)
			files[i].Gone = false
		}
	}
	l.NoRenames, l.RulesOutRename = false, nil
	c, err := match(files, l, true)
	if err != nil {
		return err
	}
	for i, found := range c.Matches {
		if input, isLost := Deepest(lost, found.Known.GetPath()); isLost && found.Renamed {
			lost[input].consider(parent(found.Known.GetPath()), parent(l.Files[i].Path))
		}
	}
	return nil
}

// newFoldersByName returns the listed folders outside the last run's inputs, by their last names.
func newFoldersByName(known *bookmarkpb.KnownFiles, l Listing) map[string]string {
	folders, earlier, byName := pathsOf(l.Inputs), pathsOf(known.GetInputs()), map[string]string{}
	for _, f := range l.Files {
		addUpwards(folders, parent(f.Path))
	}
	for _, path := range slices.Sorted(maps.Keys(folders)) {
		if _, isOld := Deepest(earlier, path); !isOld {
			byName[path[len(parent(path)):]] = path
		}
	}
	return byName
}
