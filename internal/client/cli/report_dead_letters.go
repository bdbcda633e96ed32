package cli

import (
	"bytes"
	"fmt"
	"hash/fnv"
	"io"
	"os"

	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/fileperm"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// This file writes the --dead-letters file, which has one line of JSON for each record that a job could not process.
// Most jobs replace the file. Streams and incremental jobs append to it, because it covers all of their runs.

// deadLetterDedupTailBytes is how many bytes at the end of an existing --dead-letters file are checked for duplicates
// before a job appends to the file.
const deadLetterDedupTailBytes = 64 << 20

// appendsDeadLetters reports whether the job appends to the --dead-letters file instead of replacing it. A job appends
// if it continues earlier runs. A run that starts over reads all input again, so it replaces the file, just as it
// replaces the output.
func (r *jobReporter) appendsDeadLetters() bool {
	bookmark := r.latestJobStatus.GetBookmark()
	isIncremental := bookmark != nil || r.spec.GetIncremental()
	startsOver := r.spec != nil && bookmark.GetStartsOver()
	return r.latestJobStatus.GetFollows() || isIncremental && !startsOver
}

// writeDeadLetter writes a dead letter to the --dead-letters file. When appending, it skips a letter that is already
// in the file. Such duplicates occur because a job reads some records again after a crash.
func (r *jobReporter) writeDeadLetter(letter *pb.DeadLetter) (err error) {
	// needsTruncate is true only before the first write, so an existing file is prepared once.
	if r.appendsDeadLetters() && r.deadLettersFile.needsTruncate {
		r.existingDeadLetterCounts, err = prepareDeadLetterAppend(r.deadLettersFile)
		if err != nil {
			return err
		}
	}

	if key := hashDeadLetter(letter); r.existingDeadLetterCounts[key] > 0 {
		r.existingDeadLetterCounts[key]--
		return nil
	}
	return view.WriteJSONLine(r.deadLettersFile, letter)
}

// prepareDeadLetterAppend prepares a --dead-letters file for appending. It counts the letters near the end of the file
// by their hashDeadLetter, so that writeDeadLetter can skip duplicates. Letters without an offset are not counted,
// because an identical letter could come from a different record.
func prepareDeadLetterAppend(f *flagOutputFile) (map[uint64]int, error) {
	f.needsTruncate = false
	fileperm.RestrictToOwner(f.file)
	size, err := f.file.Seek(0, io.SeekEnd)
	if err != nil {
		return nil, err
	}

	old, err := os.Open(f.file.Name())
	if err != nil {
		return nil, err
	}
	defer old.Close()
	text, err := io.ReadAll(io.NewSectionReader(old, max(size-deadLetterDedupTailBytes, 0), deadLetterDedupTailBytes))
	if err != nil {
		return nil, err
	}

	countsByHash := map[uint64]int{}
	for line := range bytes.Lines(text) {
		if letter := (&pb.DeadLetter{}); protojson.Unmarshal(line, letter) == nil && letter.GetOffset() >= 0 {
			countsByHash[hashDeadLetter(letter)]++
		}
	}

	// A crash may have left an incomplete last line. End it, so that the next dead letter starts on its own line.
	if isCutOff := len(text) > 0 && text[len(text)-1] != '\n'; isCutOff {
		_, err = f.file.WriteString("\n")
	}
	return countsByHash, err
}

// hashDeadLetter returns a hash of the position and the content of a dead letter's record.
func hashDeadLetter(letter *pb.DeadLetter) uint64 {
	h := fnv.New64a()
	fmt.Fprintf(h, "%q %d %s", letter.GetFile(), letter.GetOffset(), protocol.DeadLetterRecord(letter))
	return h.Sum64()
}
