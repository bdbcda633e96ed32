package fileid

import (
	"iter"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
)

// This file finds out where an input folder has moved since the last run. An input of the last run counts as lost
// if no current input lies inside it or above it. The code then looks for the lost input's files among the current
// files. A folder that merely has the same name counts as evidence only if the user agrees, because it may belong
// to another project. Once the move is known, the known files get their new paths, and each file keeps its path
// relative to its input.

// LostInputError is the error for an input of the last run that can't be matched with any current input.
type LostInputError struct{ Folder string }

func (e *LostInputError) Error() string {
	return "the input has none of the known files of " + e.Folder
}

// pathAndAncestors yields a path and all folders above it. For a local path, the last value is "".
func pathAndAncestors(path string) iter.Seq[string] {
	return func(yield func(string) bool) {
		for end := len(path); end >= 0 && yield(path[:end]); {
			end = strings.LastIndexByte(path[:end], '/')
		}
	}
}

// DeepestEnclosingFolder returns the longest key of folders that equals path or is a folder above it. Keys have no
// trailing slash.
func DeepestEnclosingFolder[V any](folders map[string]V, path string) (folder string, found bool) {
	for folder := range pathAndAncestors(path) {
		if _, found := folders[folder]; found {
			return folder, true
		}
	}
	return "", false
}

func parentFolder(path string) string { return path[:max(strings.LastIndexByte(path, '/'), 0)] }

// folderMove replaces one folder by another in paths.
type folderMove struct {
	from, to          string
	commonSuffixDepth int // the number of trailing path elements that the move preserves
}

// inferFolderMove returns the move that turns one path into another, and that replaces as little of the path as
// possible. For /a/x/f and /b/x/f, it returns the move from /a to /b.
func inferFolderMove(from, to string) folderMove {
	m := folderMove{from: from, to: to}
	for {
		name := m.from[len(parentFolder(m.from)):] // the last element, with its leading slash
		rest, agree := strings.CutSuffix(m.to, name)
		if !agree || len(name) <= len("/") {
			return m
		}
		m = folderMove{parentFolder(m.from), rest, m.commonSuffixDepth + 1}
	}
}

// folderMoves says where the input folders of the last run have moved to.
type folderMoves struct {
	currentInputs  map[string]bool   // the current inputs
	newFolderByOld map[string]string // maps each old folder to its new folder
}

// currentPath translates a path of the last run. A path that is still inside a current input has not moved.
func (m folderMoves) currentPath(path string) string {
	from, hasMoved := DeepestEnclosingFolder(m.newFolderByOld, path)
	if _, stays := DeepestEnclosingFolder(m.currentInputs, path); stays || !hasMoved {
		return path
	}
	return m.newFolderByOld[from] + path[len(from):]
}

// withCurrentPaths returns the known files with their current paths. A file keeps its old path if another file already
// has the new one.
func (m folderMoves) withCurrentPaths(known []*bookmarkpb.KnownFile) []*bookmarkpb.KnownFile {
	if len(m.newFolderByOld) == 0 {
		return known
	}

	taken := make(map[string]bool, len(known))
	for _, k := range known {
		taken[k.GetPath()] = true
	}

	known = slices.Clone(known)
	for i, k := range known {
		if path := m.currentPath(k.GetPath()); !taken[path] {
			known[i] = proto.CloneOf(k)
			known[i].Path = path
			taken[path] = true
		}
	}
	return known
}

// recordMove records the move of an input. It also records the move of the enclosing folder, because the input's
// siblings have probably moved too.
func (m folderMoves) recordMove(input string, by folderMove) {
	m.newFolderByOld[by.from] = by.to
	if strings.HasPrefix(input, by.from+"/") {
		m.newFolderByOld[input] = by.to + input[len(by.from):]
	}
}

// lostInput is an input folder of the last run that held known files, and that is no longer among the inputs.
type lostInput struct {
	*bookmarkpb.InputFolder
	likeliestMove *folderMove // the most likely move; nil if none was found
}

// updateLikeliestMove considers a move as an explanation, and keeps it if it preserves more path elements than the best
// one so far.
func (in *lostInput) updateLikeliestMove(from, to string) {
	if m := inferFolderMove(from, to); in.likeliestMove == nil || m.commonSuffixDepth > in.likeliestMove.commonSuffixDepth {
		in.likeliestMove = &m
	}
}

// findFolderMoves determines where each lost input has moved. It returns a *LostInputError if an input can't be found,
// unless the listing accepts changed inputs.
func findFolderMoves(known *bookmarkpb.KnownFiles, l Listing) (folderMoves, error) {
	m := folderMoves{currentInputs: inputPathSet(l.InputFolders), newFolderByOld: map[string]string{}}
	lost := findLostInputs(known, m.currentInputs)
	if len(lost) == 0 {
		return m, nil
	}

	if err := locateLostInputs(lost, known, l); err != nil {
		return m, err
	}
	paths := slices.Sorted(maps.Keys(lost))
	for _, path := range paths {
		if best := lost[path].likeliestMove; best != nil {
			m.recordMove(path, *best)
		}
	}

	namesakes := newFoldersByName(known, l)
	for _, path := range paths {
		namesake := namesakes[path[len(parentFolder(path)):]] // a new folder with the same base name, or ""
		isLocated := lost[path].likeliestMove != nil || m.currentPath(path) != path
		// An input that came from a shell pattern disappears when its folder has no matching files left. That is
		// not an error.
		isEmptiedByShell := lost[path].GetOfFiles() && namesake == ""
		switch {
		case isLocated, isEmptiedByShell:
		case !l.AcceptsChangedInputs:
			return m, &LostInputError{path}
		case namesake != "":
			m.recordMove(path, inferFolderMove(path, namesake))
		}
	}
	return m, nil
}

func inputPathSet(inputs []*bookmarkpb.InputFolder) map[string]bool {
	paths := map[string]bool{}
	for _, in := range inputs {
		paths[in.GetPath()] = true
	}
	return paths
}

// addPathAndAncestors adds a path and the folders above it to a set.
func addPathAndAncestors(set map[string]bool, path string) {
	for folder := range pathAndAncestors(path) {
		if set[folder] {
			return
		}
		set[folder] = true
	}
}

// findLostInputs returns the last run's inputs that held known files and are no longer among the inputs. The map's
// keys are their paths.
func findLostInputs(known *bookmarkpb.KnownFiles, currentInputs map[string]bool) map[string]*lostInput {
	containsCurrentInput := map[string]bool{}
	containsKnownFile := map[string]bool{}
	lost := map[string]*lostInput{}
	for path := range currentInputs {
		addPathAndAncestors(containsCurrentInput, path)
	}
	for _, k := range known.GetFiles() {
		addPathAndAncestors(containsKnownFile, parentFolder(k.GetPath()))
	}

	for _, in := range known.GetInputs() {
		_, isInCurrentInput := DeepestEnclosingFolder(currentInputs, in.GetPath())
		if !isInCurrentInput && !containsCurrentInput[in.GetPath()] && containsKnownFile[in.GetPath()] {
			lost[in.GetPath()] = &lostInput{InputFolder: in}
		}
	}
	return lost
}

// locateLostInputs finds the best move for each lost input: the move that preserves the most path elements.
func locateLostInputs(lost map[string]*lostInput, known *bookmarkpb.KnownFiles, l Listing) error {
	// The first kind of evidence is an input that the job spells as before, such as a relative path that is now
	// resolved in another directory.
	bySpelling := map[string]string{}
	for _, in := range l.InputFolders {
		bySpelling[in.GetSpelling()] = in.GetPath()
	}
	for path, in := range lost {
		if now, found := bySpelling[in.GetSpelling()]; found && (l.AcceptsChangedInputs || in.GetOfFiles()) {
			in.updateLikeliestMove(path, now)
		}
	}

	// The second kind is a known file of a lost input whose content appears under another path.
	files := slices.Clone(known.GetFiles())
	for i, k := range files {
		// Include the files that are marked as gone, because their input may have moved before the last run.
		if _, isLost := DeepestEnclosingFolder(lost, k.GetPath()); isLost && k.GetGone() {
			files[i] = proto.CloneOf(k)
			files[i].Gone = false
		}
	}
	l.TreatsRenamesAsNew = false
	l.IsRenameImpossible = nil
	l.matchesByContentOnly = true
	c, err := matchFiles(files, l, true)
	if err != nil {
		return err
	}

	for i, found := range c.Matches {
		if input, isLost := DeepestEnclosingFolder(lost, found.KnownFile.GetPath()); isLost && found.WasRenamed {
			lost[input].updateLikeliestMove(parentFolder(found.KnownFile.GetPath()), parentFolder(l.Files[i].Path))
		}
	}
	return nil
}

// newFoldersByName returns the listed folders that are outside the last run's inputs, keyed by their last path
// element.
func newFoldersByName(known *bookmarkpb.KnownFiles, l Listing) map[string]string {
	folders := inputPathSet(l.InputFolders)
	earlier := inputPathSet(known.GetInputs())
	byName := map[string]string{}
	for _, f := range l.Files {
		addPathAndAncestors(folders, parentFolder(f.Path))
	}

	for _, path := range slices.Sorted(maps.Keys(folders)) {
		if _, isOld := DeepestEnclosingFolder(earlier, path); !isOld {
			byName[path[len(parentFolder(path)):]] = path
		}
	}
	return byName
}
