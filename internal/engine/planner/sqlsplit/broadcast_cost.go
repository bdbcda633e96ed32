package sqlsplit

// If a batch of the split table is smaller than a broadcast table, DuckDB builds its hash table from the batch. It then
// skips the broadcast table's files that lie outside the range of the batch's keys, and drops such rows from the other
// files before the join. For example, if both tables are stored in key order, each of 16 batches reads and joins a
// sixteenth of the broadcast table, so no work is repeated. This file estimates these fractions from the key range of
// each file. The estimates only choose among valid plans, and so wrong statistics cannot change a result.

import (
	"slices"

	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
)

// KeyRange has the smallest and the largest value of a column in one file.
type KeyRange struct{ Min, Max int64 }

// width returns the number of integers in the range, which may exceed an int64.
func (r KeyRange) width() float64 { return float64(uint64(r.Max-r.Min)) + 1 }

// broadcastCost estimates what one batch spends on the table with the index broadcast, which the partitioning c leaves
// undivided and which fits in memory. For each table, bytes has the size of the columns that the query uses.
func (s *stagePlanner) broadcastCost(
	plan *logicalplan.Plan, tables []*Relation, bytes []int64, c logicalplan.Partitioning, broadcast int,
) float64 {
	table := tables[broadcast]
	used := float64(bytes[broadcast])
	cost := table.readCost(bytes[broadcast]) + joinCostPerByte*used

	// LargeTableBytes is 0 if the job has set a number of partitions, which is a request for exchanges.
	split := findRowSplitTable(c)
	if split < 0 || s.cluster.LargeTableBytes == 0 || !table.IsColumnar || !tables[split].IsColumnar {
		return cost
	}
	batchBytes := float64(bytes[split]) / s.cluster.slotsForCosting()
	if batchBytes >= used {
		return cost // DuckDB hashes the broadcast table, and so reads all of it
	}

	for _, key := range plan.DynamicFilterKeys(split, broadcast) {
		splitRanges := tables[split].columnKeyRanges(key.SplitColumn)
		broadcastRanges := table.columnKeyRanges(key.BroadcastColumn)
		read, joined := broadcastOverlapFractions(splitRanges, broadcastRanges, int(s.cluster.slotsForCosting()))
		if table.IsRemote {
			read = 1 // a remote table's files are downloaded even if the query then skips them
		}

		// Probing is half of a join's work, and hashing the smaller side is the other half.
		probed := joined * used
		cost = min(cost, read*used+joinCostPerByte*(probed+min(probed, batchBytes))/2)
	}
	return cost
}

// findRowSplitTable returns the table that a partitioning splits at arbitrary rows, or -1 if there is none.
func findRowSplitTable(c logicalplan.Partitioning) int {
	for table, key := range c.KeyColumnsByTable {
		if len(key) == 0 {
			return table
		}
	}
	return -1
}

// columnKeyRanges returns a column's range in each of the table's files, or nil if that is unknown.
func (r *Relation) columnKeyRanges(column int) []KeyRange {
	if r.KeyRanges == nil {
		return nil
	}
	return r.KeyRanges(r.Columns[column].GetName())
}

// broadcastOverlapFractions divides the split table's files into batches. It returns the fractions of the broadcast
// table that the average batch reads and joins. The worst batch would be misleading, because one outlying key, or a
// listing in which data_2 follows data_19, widens only some batches. It assumes files of equal size with evenly spread
// keys.
func broadcastOverlapFractions(split, broadcast []KeyRange, batches int) (meanRead, meanJoined float64) {
	if len(split) == 0 || len(broadcast) == 0 {
		return 1, 1
	}

	filesPerBatch := (len(split)-1)/batches + 1 // rounded up
	for files := range slices.Chunk(split, filesPerBatch) {
		batch := files[0]
		for _, file := range files {
			batch = KeyRange{min(batch.Min, file.Min), max(batch.Max, file.Max)}
		}

		var read, joined float64
		for _, file := range broadcast {
			if common := (KeyRange{max(batch.Min, file.Min), min(batch.Max, file.Max)}); common.Min <= common.Max {
				read++
				joined += common.width() / file.width()
			}
		}

		weight := float64(len(files)) / float64(len(split))
		meanRead += weight * read / float64(len(broadcast))
		meanJoined += weight * joined / float64(len(broadcast))
	}
	return meanRead, meanJoined
}
