package delta

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
)

// This file reads and writes checkpoints. A checkpoint stores the result of replaying the log up to one version, so
// that a reader needs only the commits after it. It consists of one or more parts, in Parquet or JSON, which may refer
// to sidecar files with further actions. Millrace reads all these variants, and writes a single Parquet file.

const (
	defaultCheckpointInterval = 100 // commits between two checkpoints
	// defaultTombstoneRetention is how long checkpoints keep remove actions. These actions tell VACUUM which files old
	// versions still need.
	defaultTombstoneRetention = 7 * 24 * time.Hour
)

// readCheckpoint passes a checkpoint's actions to apply. From Parquet files, it reads only the given columns. It
// also reads the sidecar files if the columns include "sidecar".
func (t *Table) readCheckpoint(ctx context.Context, c checkpoint, columns []string, apply func(action)) error {
	sidecars := map[string]bool{}
	count := 0
	visit := func(a action) error {
		count++
		if count > maxActions {
			return lake.LimitErrorf("the checkpoint has more than %d actions", maxActions)
		}
		if a.Sidecar != nil && slices.Contains(columns, "sidecar") {
			sidecars[a.Sidecar.Path] = true
		}
		apply(a)
		return nil
	}

	for _, name := range c.partFileNames {
		if err := t.readCheckpointPart(ctx, name, columns, visit); err != nil {
			return err
		}
	}

	for _, uri := range slices.Sorted(maps.Keys(sidecars)) {
		// Always look for a sidecar in the _sidecars folder, even if its path is absolute, because the table may
		// have moved.
		path, err := resolveFileURI(t.logPath("_sidecars"), uri[strings.LastIndexByte(uri, '/')+1:])
		if err != nil {
			return err
		}
		if err := t.readCheckpointPart(ctx, "_sidecars/"+path[strings.LastIndexByte(path, '/')+1:], columns, visit); err != nil {
			return err
		}
	}
	return nil
}

// readCheckpointPart reads one file of a checkpoint.
func (t *Table) readCheckpointPart(ctx context.Context, name string, columns []string, visit func(action) error) error {
	const missingPartFormat = "lacks the file %.200q of a checkpoint"
	// Errors of the storage are returned at once, because a retry may fix them. Only decodeErr means a bad file.
	var decodeErr error
	if strings.HasSuffix(name, ".json") {
		content, err := t.readLogFile(ctx, name)
		if err != nil {
			return t.fatalIfNotExist(err, missingPartFormat, name)
		}
		var actions []action
		actions, decodeErr = parseActions(content)
		for _, a := range actions {
			decodeErr = cmp.Or(decodeErr, visit(a))
		}
	} else {
		opened, err := t.storage.Open(ctx, t.logPath(name))
		if err != nil {
			return t.fatalIfNotExist(err, missingPartFormat, name)
		}
		defer opened.Close()
		in := &errorRecordingReader{ReaderAt: opened}
		decodeErr = readParquetActions(ctx, io.NewSectionReader(in, 0, opened.Size()), columns, visit)
		if err := cmp.Or(in.readErr, ctx.Err()); err != nil {
			return t.fatalIfNotExist(err, missingPartFormat, name)
		}
	}

	if limit, is := errors.AsType[lake.LimitError](decodeErr); is {
		return t.fatalErrorf("%v, in %.200q: read the table with Spark", limit, name)
	} else if decodeErr != nil {
		return t.corruptLogErrorf("%.200q: %.300v", name, decodeErr)
	}
	return nil
}

// checkpointIfDue writes a checkpoint if there have been enough commits since the last checkpoint. A failure is
// only logged, because the commit has already succeeded, and a later checkpoint will cover it.
func (t *Table) checkpointIfDue(ctx context.Context, s *tableState) {
	interval, err := strconv.ParseInt(s.metadata.Configuration["delta.checkpointInterval"], 10, 64)
	if err != nil || interval < 1 {
		interval = defaultCheckpointInterval
	}

	t.lock.Lock()
	defer t.lock.Unlock()
	if s.version-max(s.checkpoint.version, t.attemptedCheckpointVersion) < interval {
		return
	}

	t.attemptedCheckpointVersion = s.version
	s, err = t.loadFromCheckpoint(ctx, s.version) // another writer may have made a checkpoint since
	if err == nil && s.version-max(s.checkpoint.version, 0) >= interval {
		s, err = t.writeCheckpoint(ctx, s)
	}
	if err != nil {
		slog.Warn("writing a checkpoint of a Delta table failed", "table", t.folder, "error", err)
		return
	}

	t.latestState = s
	t.attemptedCheckpointVersion = 0
}

// writeCheckpoint writes a classic checkpoint, which every table allows. It returns a state that is based on the
// new checkpoint.
func (t *Table) writeCheckpoint(ctx context.Context, s *tableState) (*tableState, error) {
	live, removed, err := t.replayFileActions(ctx, s, "add", "remove")
	if err != nil {
		return nil, err
	}
	actions := s.checkpointActions(live, removed, time.Now())
	content, err := encodeCheckpoint(actions)
	if err != nil {
		return nil, err
	}

	name := fmt.Sprintf("%020d.checkpoint.parquet", s.version)
	if err := t.storage.Create(ctx, t.logPath(name), content); errors.Is(err, fs.ErrExist) {
		return t.loadFromCheckpoint(ctx, s.version)
	} else if err != nil {
		return nil, err
	}

	s = new(*s)
	s.checkpoint = checkpoint{s.version, []string{name}}
	s.commitsSinceCheckpoint = nil
	content, _ = json.Marshal(lastCheckpointHint{s.version, len(actions)}) // can't fail: a hint has only numbers
	return s, t.storage.Replace(ctx, t.logPath(lastCheckpointFileName), content)
}

// checkpointActions returns the actions that a checkpoint must keep. It never expires a writer's txn, because a
// commit could then be applied twice.
func (s *tableState) checkpointActions(live []*addAction, removed []*removeAction, now time.Time) []action {
	actions := []action{{Protocol: s.protocol}, {Metadata: s.metadata}}
	for _, writer := range slices.Sorted(maps.Keys(s.txnsByWriter)) {
		actions = append(actions, action{Txn: s.txnsByWriter[writer]})
	}
	for _, name := range slices.Sorted(maps.Keys(s.domainMetadataByName)) {
		actions = append(actions, action{DomainMetadata: s.domainMetadataByName[name]})
	}

	for _, a := range live {
		kept := *a
		kept.DataChange = new(false)
		kept.StatsJSON = cmp.Or(a.StatsJSON, string(a.ParsedStats))
		actions = append(actions, action{Add: &kept})
	}

	retention, expires := s.metadata.tombstoneRetention()
	for _, r := range removed {
		isRecent := r.DeletedAtMillis != nil && now.Sub(time.UnixMilli(*r.DeletedAtMillis)) <= retention
		if !expires || isRecent {
			kept := *r
			kept.DataChange = new(false)
			actions = append(actions, action{Remove: &kept})
		}
	}
	return actions
}

var durationsByUnitName = map[string]time.Duration{
	"second": time.Second, "minute": time.Minute, "hour": time.Hour, "day": 24 * time.Hour, "week": 7 * 24 * time.Hour,
}

// tombstoneRetention returns how long checkpoints keep a remove action. It returns false if the setting is not of the
// form "interval 2 weeks". Remove actions are then kept forever, which does no harm.
func (m *tableMetadata) tombstoneRetention() (time.Duration, bool) {
	setting, ok := m.Configuration["delta.deletedFileRetentionDuration"]
	if !ok {
		return defaultTombstoneRetention, true
	}
	number, name, _ := strings.Cut(strings.TrimPrefix(sqlname.FoldCase(setting), "interval "), " ")
	n, err := strconv.ParseUint(number, 10, 13) // limit to 13 bits, because more weeks would overflow a Duration
	unit := durationsByUnitName[strings.TrimSuffix(name, "s")]
	return time.Duration(n) * unit, err == nil && unit > 0
}
