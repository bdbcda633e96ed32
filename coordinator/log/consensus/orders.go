package consensus

// Order is something to be done in the store. Each is answered once, by the
// answer that its comment names; at most one is out at a time, and beside it
// one of Save and Sweep.
type Order any

type (
	// Create makes an entry, if its number is free: Created.
	Create struct {
		Number Number
		Data   []byte
	}
	// Fetch reads so many entries, one after the other: Fetched.
	Fetch struct {
		From  Number
		Count int
	}
	// Look lists the first entry after a number, and then all snapshots: Looked.
	// In this order, since an entry is deleted after its snapshot was written.
	Look struct{ After Number }
	// Load reads a snapshot: Loaded.
	Load struct{ Snapshot Ref }
	// Save encodes and writes a snapshot: Saved. Encode may be slow.
	Save struct {
		Place  Place
		Encode func() []byte
	}
	// Sweep deletes the entries up to a number, except those to keep, and the
	// snapshots before it. It has no answer, and may be done in part.
	Sweep struct {
		Through Number
		Keep    []Number // in ascending order
	}
)

// Answer is what became of an order.
type Answer any

type (
	// Created says without an error that the entry was made by this very
	// order. With one it may have been, also with "it exists".
	Created struct {
		Err      error
		LowSpace bool // the store is nearly full
	}
	// Fetched has the entries in a row that are there: fewer than were asked
	// for if one is missing.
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
	// Saved says whether the snapshot was written.
	Saved struct {
		Snapshot Ref
		Bytes    int // of its state
		Err      error
	}
)

// News is what the owner of the ledger has to know. The comments say what it
// does about it.
type News any

type (
	// Restored begins anew: the ledger is what State says, and new if it is nil.
	Restored struct{ State []byte }
	// Facts were written by others, and are to be applied. They are not copied.
	Facts [][]byte
	// Led says who leads from here on: one that the store knows, dead or alive.
	Led struct {
		Term   Term
		Leader string
	}
	// Leading says that this one leads: orders may go out, facts be appended.
	Leading struct {
		Log  Name
		Term Term
	}
	// Durable says that every promise up to a mark may be told.
	Durable struct{ Mark Number }
	// Deposed says that somebody else writes the log, and what Lead asked for
	// has ended. No promise that still waits may be told. If facts were
	// appended that may be lost, Restored follows.
	Deposed struct{}
	// Stalled says that the store has failed, or not answered, for some time. A
	// leader grants nothing new.
	Stalled struct{ Err error }
	// Resumed says that the store works again.
	Resumed struct{}
	// Damaged names an object that is not as it was written, or missing. The log
	// isn't read past it, nor led, until it is mended or a snapshot is past it.
	Damaged struct{ Err error }
)
