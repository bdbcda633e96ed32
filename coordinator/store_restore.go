package coordinator

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log"
	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/storage/store"
)

// PrepareRestoredStore makes a copy of a backup safe to serve. It pauses every unfinished job, because the job may have
// finished or been cancelled after the backup, and then renames the log. It returns the new name and the number of
// paused jobs. No coordinator may use the store meanwhile.
//
// The pauses are ordinary facts, so coordinators need no rule for restores: every leader reads the pauses before it
// grants a lease, and a resumed job stays resumed. The rename comes last, so a log that has its new name also has all
// the pauses. After a crash or an error, call PrepareRestoredStore again.
func PrepareRestoredStore(ctx context.Context, s store.Store) (name consensus.LogName, paused int, err error) {
	err = log.AppendOffline(ctx, s, func() (pauses [][]byte, _ error) {
		report, logged, err := replayLog(ctx, s)
		if err != nil {
			return nil, err
		}
		if !report.IsRestorable {
			return nil, errors.New("it is damaged; use another backup")
		}

		for _, fact := range ledger.PauseAllFacts(logged, model.Time(time.Now().UnixNano())) {
			pauses = append(pauses, state.EncodeFact(fact))
		}
		paused = len(pauses)
		return pauses, nil
	})
	if err != nil {
		return name, 0, fmt.Errorf("pause the jobs in the log: %w", err)
	}

	name, err = log.Rename(ctx, s)
	return name, paused, err
}
