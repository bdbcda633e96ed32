package consensus

// Order is an operation that the caller must carry out in the store. Each order's comment names the type of its
// answer. Only one order is outstanding at a time, except that a Save or a Sweep may run beside it.
type Order any

type (
	// Create writes an entry if its number is free. The answer is Created.
	Create struct {
		Number Number
		Data   []byte
	}
	// Fetch reads Count consecutive entries. The answer is Fetched.
	Fetch struct {
		From  Number
		Count int
	}
	// Look finds the first entry whose number is greater than After, and then lists all snapshots. The answer is
	// Looked. The order of these two steps matters: an entry is deleted only after its snapshot is written, so the
	// listing then has the snapshot for any deleted entry.
	Look struct{ After Number }
	// Load reads a snapshot. The answer is Loaded.
	Load struct{ Snapshot Ref }
	// Save encodes and writes a snapshot. The answer is Saved. Encode may be slow.
	Save struct {
		Place  Place
		Encode func() []byte
	}
	// Sweep deletes the entries up to number Through, except for the entries in Keep. It also deletes the
	// snapshots before Through. It has no answer, and may stop halfway.
	Sweep struct {
		Through Number
		Keep    []Number // in ascending order
	}
)

// Answer is the result of an order.
type Answer any

type (
	// Created is the answer to Create. If Err is nil, this order wrote the entry. After any error, even "already
	// exists", the order may or may not have written it.
	Created struct {
		Err      error
		LowSpace bool // the store is nearly full
	}
	// Fetched has the requested entries, up to the first missing one.
	Fetched struct {
		Entries [][]byte
		Err     error
	}
	// Looked is the answer to Look. Next is the first entry after Look.After, or 0 if there is none. Snapshots
	// lists the snapshots in ascending order.
	Looked struct {
		Next      Number
		Snapshots []Ref
		Err       error
	}
	// Loaded is the answer to Load. It has the snapshot's encoded bytes.
	Loaded struct {
		Data []byte
		Err  error
	}
	// Saved reports whether the snapshot was written.
	Saved struct {
		Snapshot Ref
		Bytes    int // the size of the snapshot's state
		Err      error
	}
)

// News is an event that the machine reports to the goroutine that owns the ledger.
type News any

type (
	// Restored means that the ledger's state must be replaced by State. A nil State stands for an empty ledger.
	Restored struct{ State []byte }
	// Facts holds facts that another leader has written, and that the ledger must apply. The slices point into the
	// fetched entry.
	Facts [][]byte
	// Led names the coordinator that began a term. That coordinator may have died since.
	Led struct {
		Term   Term
		Leader string
	}
	// Leading means that this coordinator leads. It may send orders and append facts.
	Leading struct {
		Log  Name
		Term Term
	}
	// Durable means that all facts up to the entry Mark are durable. The deferred orders that wait for this mark may now
	// be delivered.
	Durable struct{ Mark Number }
	// Deposed means that another coordinator writes the log, which ends this coordinator's term or campaign.
	// Waiting deferred orders must be dropped. If appended facts may have been lost, Restored follows.
	Deposed struct{}
	// Stalled means that the store has failed or been silent for StallsAfter. A leader sends no new
	// grants.
	Stalled struct{ Err error }
	// Resumed means that the store works again, after Stalled or Damaged.
	Resumed struct{}
	// Skipped names a damaged snapshot. The machine continues with an older one, or with the entries.
	Skipped struct{ Err error }
	// Damaged names a damaged or missing object. The machine can't read further, and can't lead, until the object
	// is repaired or a newer snapshot covers it.
	Damaged struct{ Err error }
)
