//go:build linux && cgo

package modeltest

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// This file defines what can happen to an incremental job between two runs. Each event changes the real files and the
// model together. Ordinary events only change the input. Disruptive events, such as losing the store, may also set
// expectedRefusals, in which case the next run must be refused.

// betweenRunsEvent is something that happens between two runs of an incremental sequence.
type betweenRunsEvent struct {
	name       string
	isPossible func(*incrementalSequence) bool // nil if the event is always possible
	apply      func(*incrementalSequence)
}

var (
	addFileEvent      = betweenRunsEvent{"add a file", nil, (*incrementalSequence).addInputFile}
	appendToFileEvent = betweenRunsEvent{"grow a file", nil, (*incrementalSequence).appendToInputFile}
	moveProjectEvent  = betweenRunsEvent{
		"move the project", (*incrementalSequence).canMoveProject, func(r *incrementalSequence) { r.relocateProject("mv") },
	}

	// eventsAfterKill have the same effect whether or not the killed run has committed.
	eventsAfterKill = []betweenRunsEvent{addFileEvent, appendToFileEvent, moveProjectEvent}
	inputFileEvents = []betweenRunsEvent{
		addFileEvent, addFileEvent, appendToFileEvent, appendToFileEvent,
		{"rename a file", nil, (*incrementalSequence).renameWithSuffix},
		{"rotate a file", nil, (*incrementalSequence).rotateLogFile},
		{"replace a file", nil, (*incrementalSequence).replaceFileContent},
		{
			"delete a file", func(r *incrementalSequence) bool { return len(r.uncompressedFileNames()) > 1 },
			func(r *incrementalSequence) { r.removeInput(r.randomUncompressedFile()) },
		},
	}
	disruptiveEvents = []betweenRunsEvent{
		moveProjectEvent,
		{
			"copy the project", (*incrementalSequence).canMoveProject, func(r *incrementalSequence) {
				r.relocateProject("cp", pickRandom(r.T, "-r", "-a"))
			},
		},
		{"deliver a copy", func(r *incrementalSequence) bool { return r.policy != upsertByID }, (*incrementalSequence).addExtendedCopy},
		{"deliver a file again", nil, (*incrementalSequence).redeliverUnderNewName},
		{"deliver a file again", nil, (*incrementalSequence).redeliverUnderNewName},
		{"lose the store", nil, (*incrementalSequence).loseStore},
		{
			"restore the store", func(r *incrementalSequence) bool { return r.storePath != "" },
			func(r *incrementalSequence) { r.restoreStaleBackup(r.storePath) },
		},
		{"restore the output", (*incrementalSequence).isLocal, func(r *incrementalSequence) { r.restoreStaleBackup(r.outputName) }},
		{"remove the output", nil, (*incrementalSequence).removeOutput},
		{"empty the table", (*incrementalSequence).hasTableRows, (*incrementalSequence).clearOutputTable},
		{"edit the query", func(r *incrementalSequence) bool { return r.program == "" }, (*incrementalSequence).editQuery},
	}
)

// applyRandomEvent picks a random event among those that are possible now, and carries it out.
func (s *incrementalSequence) applyRandomEvent(events []betweenRunsEvent) {
	e := pickRandom(s.T, slices.DeleteFunc(slices.Clone(events), func(e betweenRunsEvent) bool {
		return e.isPossible != nil && !e.isPossible(s)
	})...)
	s.Log(e.name)
	s.outcomeCounts.increment("event", e.name)
	e.apply(s)
}

func (s *incrementalSequence) randomSales() (sales []saleRecord) {
	for range 1 + randomIntBelow(s.T, 3) {
		sales = append(sales, saleRecord{
			id: s.nextSerial(), amount: randomIntBelow(s.T, 100), shop: pickRandom(s.T, "east", "west", "north"),
		})
	}
	return sales
}

func (s *incrementalSequence) newFileName() string {
	return fmt.Sprint(pickRandom(s.T, "a", "z"), s.nextSerial(), ".", s.inputFormat)
}

// uncompressedFileNames returns the names of the files that are not compressed.
func (s *incrementalSequence) uncompressedFileNames() []string {
	return slices.DeleteFunc(s.fileNames(), func(name string) bool { return s.filesByName[name].isCompressed })
}

func (s *incrementalSequence) randomUncompressedFile() string {
	return pickRandom(s.T, s.uncompressedFileNames()...)
}

// inputPath returns the path of an input file, or its key in the bucket.
func (s *incrementalSequence) inputPath(name string) string {
	if s.isLocal() {
		return filepath.Join(s.projectDir, "in", name)
	}
	return filepath.Join(filepath.Base(s.dir), "in", name)
}

func (s *incrementalSequence) writeInput(name string, file *inputFile) {
	s.Logf("%s: %+v", name, *file)
	if s.filesByName[name] = file; s.isLocal() {
		writeFile(s.inputPath(name), file.encode(s.inputFormat))
	} else {
		s.bucket.Put(s.inputPath(name), file.encode(s.inputFormat))
	}
}

func (s *incrementalSequence) removeInput(name string) {
	s.Log("rm", name)
	if delete(s.filesByName, name); s.isLocal() {
		must.Do(os.Remove(s.inputPath(name)))
	} else {
		s.bucket.Remove(s.inputPath(name))
	}
}

func (s *incrementalSequence) renameInput(from, to string) {
	if !s.isLocal() {
		s.writeInput(to, s.filesByName[from])
		s.removeInput(from)
		return
	}
	s.Log("mv", from, to)
	must.Do(os.Rename(s.inputPath(from), s.inputPath(to)))
	s.filesByName[to] = s.filesByName[from]
	delete(s.filesByName, from)
}

// renameWithSuffix renames a file. The new name extends the old one, which is the evidence that it is the same file.
func (s *incrementalSequence) renameWithSuffix() {
	name := s.randomUncompressedFile()
	s.renameInput(name, fmt.Sprint(name, "-", s.newFileName()))
}

func (s *incrementalSequence) addInputFile() {
	s.writeInput(s.newFileName(), &inputFile{sales: s.randomSales()})
}

// appendToInputFile adds records to a file. Sometimes it leaves the last line half written, as a live log would.
func (s *incrementalSequence) appendToInputFile() {
	name := s.randomUncompressedFile()
	file := s.filesByName[name]
	file.completePartialLine()
	file.sales, file.isPossibleDuplicate = append(file.sales, s.randomSales()...), false
	if s.isLocal() && s.policy != replaceOutputFile && percentChance(s.T, 30) {
		file.halfWrittenSale = &s.randomSales()[0]
	}
	s.writeInput(name, file)
}

func (f *inputFile) completePartialLine() {
	if f.halfWrittenSale != nil {
		f.sales, f.halfWrittenSale = append(f.sales, *f.halfWrittenSale), nil
	}
}

// keepPartialFilesFresh keeps changing the modification time of files with an unfinished last line, until stop is
// called. They must look as if they were still being written, however slow the test is.
func (s *incrementalSequence) keepPartialFilesFresh() (stop func()) {
	var paths []string
	for name, file := range s.filesByName {
		if file.halfWrittenSale != nil {
			paths = append(paths, s.inputPath(name))
		}
	}
	return longtest.KeepTouchingFiles(paths...)
}

// rotateLogFile does what logrotate does, with or without the options compress and copytruncate.
func (s *incrementalSequence) rotateLogFile() {
	name := s.randomUncompressedFile()
	file, older := s.filesByName[name], name+".old."+s.inputFormat
	if s.filesByName[older] != nil && percentChance(s.T, 70) {
		s.renameInput(older, older+".old."+s.inputFormat)
	}

	switch randomIntBelow(s.T, 3) {
	// Move the old content aside by renaming, copying or compressing it.
	case 0:
		s.renameInput(name, older)
	case 1:
		s.writeInput(older, file)
	case 2:
		file.completePartialLine()
		file.isCompressed = true
		s.writeInput(older+".gz", file)
	}

	s.writeInput(name, &inputFile{sales: s.randomSales()})
}

// replaceFileContent delivers different records under an existing file name, or corrects that file's first record.
func (s *incrementalSequence) replaceFileContent() {
	name, sales := s.randomUncompressedFile(), s.randomSales()
	if percentChance(s.T, 50) {
		sales = slices.Clone(s.filesByName[name].sales)
		sales[0].amount++
	}
	s.writeInput(name, &inputFile{sales: sales})
}

// addExtendedCopy adds a file that begins with the records of an existing file. It does nothing unless the last run
// saw the existing file under its current name.
func (s *incrementalSequence) addExtendedCopy() {
	if name := s.randomUncompressedFile(); s.filesSeenByLastRun[name] == s.filesByName[name] {
		s.writeInput(s.newFileName(), &inputFile{sales: slices.Concat(s.filesByName[name].sales, s.randomSales())})
	}
}

// redeliverUnderNewName removes a file, and delivers its records under an unrelated name: unchanged, compressed, or
// followed by more. It does nothing unless the last run has read all of the file under its current name.
func (s *incrementalSequence) redeliverUnderNewName() {
	name := s.randomUncompressedFile()
	old := s.filesByName[name]
	if s.filesSeenByLastRun[name] != old || old.processedCount < len(old.sales) || old.halfWrittenSale != nil {
		return
	}

	s.removeInput(name)
	file, name := &inputFile{sales: slices.Clone(old.sales), isPossibleDuplicate: s.policy != replaceOutputFile}, s.newFileName()
	switch randomIntBelow(s.T, 3) {
	case 0:
		file.sales, file.isPossibleDuplicate = append(file.sales, s.randomSales()...), false
	case 1:
		file.isCompressed, name = true, name+".gz"
		s.addInputFile() // other events need an uncompressed file
	}
	s.writeInput(name, file)
}

func (s *incrementalSequence) canMoveProject() bool { return s.isLocal() && s.hasUnchangedFile() }

// relocateProject copies or moves the project's folder with the given program, and continues the sequence in the new
// folder.
func (s *incrementalSequence) relocateProject(program string, flags ...string) {
	to := filepath.Join(s.dir, s.newUniqueName())
	must.Do(exec.Command(program, append(flags, s.projectDir, to)...).Run())
	s.projectDir = to
}

// loseStore makes the next run use an empty store, which lacks the job's bookmark.
func (s *incrementalSequence) loseStore() {
	switch s.expectedRefusals = []*note.Kind{note.BookmarkLost}; {
	case !s.isLocal():
		s.env.storeDir = s.env.t.TempDir()
		s.env.restartCluster()
	case s.storePath == "":
		s.storePath = "state"
	default:
		must.Do(os.RemoveAll(filepath.Join(s.projectDir, s.storePath)))
	}
}

// restoreStaleBackup replaces the store or the output with a backup that lacks the latest run.
func (s *incrementalSequence) restoreStaleBackup(name string) {
	backup := filepath.Join(s.dir, s.newUniqueName())
	must.Do(exec.Command("cp", "-a", filepath.Join(s.projectDir, name), backup).Run())
	s.addInputFile()
	s.runAndCheck(nil)
	path := filepath.Join(s.projectDir, name) // again, because runAndCheck may have moved the project
	must.Do(os.RemoveAll(path))
	must.Do(os.Rename(backup, path))
	s.expectedRefusals = []*note.Kind{note.BookmarkDiffers}
}

// removeOutput deletes the output. A job without a --key then starts afresh, whereas one with a key must be refused.
func (s *incrementalSequence) removeOutput() {
	switch {
	case s.writesToTable:
		must.Get(s.postgresConn.Exec(context.Background(), "DROP TABLE "+s.outputName))
	case s.isLocal():
		must.Do(os.RemoveAll(filepath.Join(s.projectDir, s.outputName)))
	default:
		for _, key := range s.bucket.Keys(s.outputName + "/") {
			s.bucket.Remove(key)
		}
	}

	if s.bookmarkKey != "" {
		s.expectedRefusals = []*note.Kind{note.MarkerMissing}
	} else {
		s.resetProgress()
	}
}

func (s *incrementalSequence) hasTableRows() bool {
	if !s.writesToTable {
		return false
	}
	rows, _, err := s.destination().readRows()
	return len(must.Get(rows, err)) > 0
}

func (s *incrementalSequence) clearOutputTable() {
	statement := pickRandom(s.T, "TRUNCATE $", "DELETE FROM $",
		"CREATE TABLE twin (LIKE $ INCLUDING ALL); DROP TABLE $; ALTER TABLE twin RENAME TO $")
	must.Get(s.postgresConn.Exec(context.Background(), strings.ReplaceAll(statement, "$", s.outputName)))
	s.expectedRefusals = []*note.Kind{note.TableEmptied}
}

// editQuery changes the query's text but not its result.
func (s *incrementalSequence) editQuery() {
	// Add input, because only a run with new input checks the query against the saved state.
	if s.isStateful() {
		s.addInputFile()
	}
	s.query, s.expectedRefusals = strings.Replace(s.query, alwaysTrueCondition, alwaysTrueCondition+" - 1", 1),
		[]*note.Kind{note.QueryChanged}
}
