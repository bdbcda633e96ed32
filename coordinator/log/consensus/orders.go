package consensus

// Order is an operation in the store. Each order gets one answer, whose type is named in the order's comment. At
// most one order is outstanding at a time, plus one Save or Sweep.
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
	// Look lists the first entry after the number After, and then all snapshots. The answer is Looked. The entries
	// must be listed first, because an entry is deleted only after its snapshot is written.
	Look struct{ After Number }
	// Load reads a snapshot. The answer is Loaded.
	Load struct{ Snapshot Ref }
	// Save encodes and writes a snapshot. The answer is Saved. Encode may be slow.
	Save struct {
		Place  Place
		Encode func() []byte
	}
	// Sweep deletes the entries up to Through, except those in Keep, and the snapshots before Through. It has no
	// answer, and may stop halfway.
	Sweep struct {
		Through Number
		Keep    []Number // in ascending order
	}
)

// Answer is the result of an order.
type Answer any

type (
	// Created without an error means that this order wrote the entry. After any error, even "already exists", the
	// order may or may not have written it.
	Created struct {
		Err      error
		LowSpace bool // the store is nearly full
	}
	// Fetched has the requested entries, up to the first missing one.
	Fetched struct {
		Entries [][]byte
		Err     error
	}
	// Looked has the first entry after the number, or 0, and the snapshots in
	// ascending order.
	Looked struct {
		Next      Number
		Snapshots []Ref
		Err       error
	}
	// Loaded has a snapshot as it is stored.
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

// News is an event for the ledger's owner.
type News any

type (
	// Restored replaces the ledger's state by State. Nil means a new state.
	Restored struct{ State []byte }
	// Facts come from another leader, and must be applied. They are not copied.
	Facts [][]byte
	// Led names the coordinator that began a term. It may be dead by now.
	Led struct {
		Term   Term
		Leader string
	}
	// Leading means that this coordinator leads. It may send orders and append facts.
	Leading struct {
		Log  Name
		Term Term
	}
	// Durable means that the facts up to a mark are durable, so the promises that wait for it may be delivered.
	Durable struct{ Mark Number }
	// Deposed means that another coordinator writes the log, which ends this coordinator's term or campaign.
	// Waiting promises must be dropped. If appended facts may have been lost, Restored follows.
	Deposed struct{}
	// Stalled means that the store has failed or been silent for StallsAfter. A leader sends no new
	// grants.
	Stalled struct{ Err error }
	// Resumed means that the store works again, after Stalled or Damaged.
	Resumed struct{}
	// Skipped names a damaged snapshot. The machine goes on with an older one, or with the entries.
	Skipped struct{ Err error }
	// Damaged names a damaged or missing object. The machine neither reads past it nor leads, until
	// the object is repaired or a snapshot covers it.
	Damaged struct{ Err error }
)
