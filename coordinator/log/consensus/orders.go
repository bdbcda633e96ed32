package consensus

// Order is an operation that the caller must carry out in the store. Each order's comment names the type of its result.
// Only one order is outstanding at a time, except that SaveSnapshot and CompactLog may run beside it.
type Order any

type (
	// CreateEntry writes an entry if its number is free. The result is EntryCreated.
	CreateEntry struct {
		Number EntryNumber
		Data   []byte
	}
	// FetchEntries reads Count consecutive entries. The result is EntriesFetched.
	FetchEntries struct {
		From  EntryNumber
		Count int
	}
	// ListLog finds the first entry whose number is greater than AfterEntry, and then lists all snapshots. The result
	// is LogListed. The order of these two steps matters: an entry is deleted only after its snapshot is written, so
	// the listing then has the snapshot for any deleted entry.
	ListLog struct{ AfterEntry EntryNumber }
	// LoadSnapshot reads a snapshot. The result is SnapshotLoaded.
	LoadSnapshot struct{ Snapshot SnapshotRef }
	// SaveSnapshot encodes and writes a snapshot. The result is SnapshotSaved. EncodeState may be slow.
	SaveSnapshot struct {
		Cursor      Cursor
		EncodeState func() []byte
	}
	// CompactLog deletes the entries up to ThroughEntry, except for KeepEntries. It also deletes the
	// snapshots before ThroughEntry. It has no result, and may stop halfway.
	CompactLog struct {
		ThroughEntry EntryNumber
		KeepEntries  []EntryNumber // in ascending order
	}
)

// StoreResult is the result of an order.
type StoreResult any

type (
	// EntryCreated is the result of CreateEntry. If Err is nil, this order wrote the entry. After any error, even
	// "already exists", the order may or may not have written it.
	EntryCreated struct {
		Err               error
		IsStoreNearlyFull bool // the leader then writes snapshots more often, to free space
	}
	// EntriesFetched has the requested entries, up to the first missing one.
	EntriesFetched struct {
		Entries [][]byte
		Err     error
	}
	// LogListed is the result of ListLog. NextEntry is the first entry after ListLog.AfterEntry, or 0 if there is none.
	// Snapshots lists the snapshots in ascending order.
	LogListed struct {
		NextEntry EntryNumber
		Snapshots []SnapshotRef
		Err       error
	}
	// SnapshotLoaded is the result of LoadSnapshot. It has the snapshot's encoded bytes.
	SnapshotLoaded struct {
		Data []byte
		Err  error
	}
	// SnapshotSaved reports whether the snapshot was written.
	SnapshotSaved struct {
		Snapshot   SnapshotRef
		StateBytes int // the size of the snapshot's state
		Err        error
	}
)

// Notification is an event that the machine reports to the goroutine that owns the ledger.
type Notification any

type (
	// StateRestored means that the ledger's state must be replaced by State. A nil State stands for an empty ledger.
	StateRestored struct{ State []byte }
	// Facts holds facts that another leader has written, and that the ledger must apply. The slices point into the
	// fetched entry.
	Facts [][]byte
	// LeaderChanged names the coordinator that began a term. That coordinator may have died since.
	LeaderChanged struct {
		Term   Term
		Leader string
	}
	// BecameLeader means that this coordinator leads. It may send orders and append facts.
	BecameLeader struct {
		LogName LogName
		Term    Term
	}
	// EntryDurable means that all facts up to the entry Number are durable. The deferred orders that wait for this
	// entry may now be delivered.
	EntryDurable struct{ Number EntryNumber }
	// Deposed means that another coordinator writes the log, which ends this coordinator's term or campaign.
	// Waiting deferred orders must be dropped. If appended facts may have been lost, StateRestored follows.
	Deposed struct{}
	// StoreStalled means that the store has failed or been silent for StoreStallTimeout. A leader sends no new
	// grants.
	StoreStalled struct{ Err error }
	// LogResumed means that the store works again, after StoreStalled or LogDamaged.
	LogResumed struct{}
	// DamagedSnapshotSkipped names a damaged snapshot. The machine continues with an older one, or with the entries.
	DamagedSnapshotSkipped struct{ Err error }
	// LogDamaged names a damaged or missing object. The machine can't read further, and can't lead, until the object
	// is repaired or a newer snapshot covers it.
	LogDamaged struct{ Err error }
)
