//go:build linux && cgo

package modeltest

import (
	"path/filepath"
	"slices"
)

// This file has the step of a write sequence that runs two jobs at once. The tripwire pauses the first job at a random
// operation of its commit, and the second job runs in that pause. Afterwards, the folder must hold what the successful
// jobs would have left if they had run one after the other.

// runConcurrentSteps creates a partitioned folder, and then lets pairs of jobs write to it.
func (s *writeSequence) runConcurrentSteps() {
	w := s.randomWrite(modeCreate, 4)
	w.partitionBy = "g" // which has two values, so that most jobs overlap
	s.tryWrite("write", w)
	for range 3 {
		s.writeConcurrently()
	}
}

// canWriteConcurrently reports whether the destination is a folder that accepts more rows like those of its last write.
func (s *writeSequence) canWriteConcurrently() bool {
	return !s.isTable && len(s.rows) > 0 && s.matchesAllSchemas(s.schemaDefiningWrites[len(s.schemaDefiningWrites)-1])
}

func (s *writeSequence) writeConcurrently() {
	modes := []writeMode{modeAppend, modeAppend, modeOverwrite}
	if s.layout.partitionBy != "" {
		modes = append(modes, slices.Repeat([]writeMode{modeOverwritePartitions}, 5)...)
	}
	var writes [2]*writeJob
	var commands [2]commandRequest
	for i := range writes {
		w := s.randomWriteOfColumns(pickRandom(s.T, modes...), 4, s.schemaDefiningWrites[len(s.schemaDefiningWrites)-1].columns)
		w.fileLayout = s.layout
		w.isLocal = w.isLocal || i == 0 // the pause must not stop the worker that the second job needs
		s.writeInput(w)
		writes[i], commands[i] = w, commandRequest{Dir: s.dir, Args: s.prepareCommandLine(w)}
	}

	results := s.runOverlapping(commands, 1+randomIntBelow(s.T, s.destination.maxWriteOperations()))
	for i, command := range commands {
		s.Logf("millrace %q\n%s", command.Args, results[i].Stderr)
	}

	// Only an overwrite may stop the other job, because it removes that job's staged files.
	var succeeded []*writeJob
	for i, w := range writes {
		w.summary = results[i].summary()
		w.notes = slices.Concat(w.summary.GetJob().GetNotes(), w.summary.GetJob().GetStats().GetCounters().GetNotes())
		if results[i].Status == 0 {
			succeeded = append(succeeded, w)
		} else if writes[1-i].mode != modeOverwrite || results[1-i].Status != 0 {
			s.Fatalf("%s has status %d beside %s", w.mode, results[i].Status, writes[1-i].mode)
		}
	}

	// Adopt the order that the folder shows. If it shows neither, checkDestination fails.
	seen, _, _ := s.destination.readRows()
	inOrder := s.afterWrites(succeeded)
	slices.Reverse(succeeded)
	if reversed := s.afterWrites(succeeded); reversed.matchesObservedIDs(seen) {
		inOrder = reversed
	}
	s.destinationModel = inOrder
	s.checkDestination()
	s.outcomeCounts.increment("at once", string(writes[0].mode), string(writes[1].mode))
}

// afterWrites returns the model after the writes have committed one after the other.
func (m destinationModel) afterWrites(writes []*writeJob) destinationModel {
	for _, w := range writes {
		m = m.afterCommit(w, w.mode, w.rows)
	}
	return m
}

// runOverlapping runs the second command just before the nth operation of the first. If the first has fewer operations,
// the second runs after it.
func (s *writeSequence) runOverlapping(commands [2]commandRequest, n int) (results [2]commandResult) {
	s.Logf("with the second job before operation %d of the first", n)
	firstShell, secondShell := s.env.ensureShell(), s.env.startTestBinary("shell")
	defer secondShell.killAndWait()

	paused, resume, ended := make(chan struct{}), make(chan struct{}), make(chan commandResult, 1)
	s.env.tripwire.armPause(n, filepath.Join(s.dir, outputParentDir), func() { close(paused); <-resume })
	go func() { ended <- firstShell.runCommand(commands[0]) }()
	select {
	case first := <-ended:
		ended <- first // put the result back for below
	case <-paused:
	}
	s.env.tripwire.disarm()

	results[1] = secondShell.runCommand(commands[1])
	close(resume)
	results[0] = <-ended
	return results
}
