package note

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Programs read a job's status and nothing else, so a job that succeeds must have the right result. This file declares,
// for each kind of note, whether it admits that data was lost or that the result may be wrong. Such a note forbids
// success, unless an option asked for the loss, or the kind is among the exceptions below.
//
// An error never accompanies success, and a hint or a remark admits nothing unless it is listed here. Any other kind
// forbids success until it is listed, so forgetting to declare a kind can't hide a loss.

// ForbidsSuccess reports whether a note admits a loss that nobody has asked for. If planning gives such a note, the job
// delivers its other results and ends as partial, and if a batch does, that batch fails. A kind that this build doesn't
// have forbids nothing.
func ForbidsSuccess(n *pb.Note) bool {
	return slices.ContainsFunc(kindsForbiddingSuccess, func(k *Kind) bool { return k.Is(n) })
}

var kindsForbiddingSuccess []*Kind

func init() {
	isExcused := map[*Kind]bool{}
	for _, group := range slices.Concat(requestedLosses, acceptedLosses, []lossGroup{{kinds: harmlessKinds}}) {
		for _, k := range group.kinds {
			isExcused[k] = true
		}
	}
	for _, k := range Kinds {
		if (k.Severity == Warning || k.Severity == Notice) && !isExcused[k] {
			kindsForbiddingSuccess = append(kindsForbiddingSuccess, k)
		}
	}
}

// lossGroup lists kinds that admit a loss, and may accompany success for the same reason.
type lossGroup struct {
	reason string
	kinds  []*Kind
}

// requestedLosses accompany success only if the job has the option that is given as the reason.
var requestedLosses = []lossGroup{
	{"--max-bad", []*Kind{
		RecordsWait, RecordsUnreadable, EarlierDeadLetters, ItemsChanged, IncompleteOutputs, RetryCannotAdd, StreamDeadLetter,
		StreamDeadLetterSum,
	}},
	{"--keep-late=false or --max-bad", []*Kind{DroppedLate, StreamLate, StreamLateAfterIdle}},
	{"--if-changed", []*Kind{SkippedChanged, AddedTwice, ReplacedRuns, SkippedCommits, AppendMayRepeat, PartsGone}},
	{"--on-gap", []*Kind{SkippedDamage, SkippedMessages, SkippedFileGap}},
	{"--skip-existing", []*Kind{SkippedExisting}},
	{"--csv-strict=false", []*Kind{SurplusFields}},
	{"--keep-warm", []*Kind{ReusedProcess}},
	{"--key", []*Kind{AlreadyComplete}},
	{"--append", []*Kind{FinishedCommit}},
}

// acceptedLosses are the exceptions to the rule. Either no system can prevent them, or stopping would refuse more correct
// jobs than it saves.
var acceptedLosses = []lossGroup{
	{"No system can undo an effect outside its own output, so calls and results that are sent elsewhere may repeat.",
		[]*Kind{StreamUnsaved, StreamStartsOver}},
	{"The operator has deployed both versions, and pinning one would stall jobs at each deploy.",
		[]*Kind{MixedBuilds, MixedPythons}},
	{"Applying new code, tables or schemas to new input is the usual intention.",
		[]*Kind{CodeChanged, CodeEdited, TableChanged, EarlierSchema, RebuiltWindows, OtherWindows, TypeChanged}},
	{"A forgotten wait looks the same as a helper daemon, and a forgotten result the same as a scratch file.",
		[]*Kind{ChildKilled, DeletedFiles}},
	{"The result follows from the user's own code or declaration.", []*Kind{
		StateLost, UndeclaredKey, ReturnsBool, ListOfRecords, MissingForQuery, NullKey, RepeatedFiles,
	}},
	{"A header can't be told from a record of text, so refusing would refuse every CSV file that has only text.", []*Kind{
		GuessedHeader, GuessedNoHeader, GuessedOutputHeader, SkippedHeader, SkippedPreamble, SkippedComments, GuessedNoPreamble,
	}},
	{"A wrong format gives other columns, so a query that names one fails, whereas refusing would block every pipe.", []*Kind{
		GuessedCSV, GuessedLines, GuessedDelimiter, GuessedOneColumn, UnreadColumns, MixedOutputs, OutputStaysLines,
		SkippedFolderNames, GuessedTableTypes, RegistryUnused,
	}},
	{"The engine or the format has no such type, and refusing would block ordinary files.", []*Kind{
		ChangedOnRead, ChangedOnWrite, ChangedForPython, ChangedResult, UnitedFiles, LostForms, ComputedTypes, IgnoredMeaning,
		MoreColumns, DroppedMetadata,
	}},
	{"Folders routinely contain markers, links and old logs that are not data.",
		[]*Kind{SkippedHidden, SkippedCompanions, SkippedLinks, SkippedSpecial, SkippedCompressed, BrokenLinks}},
	{"Somebody else has changed the input or the output, often on purpose.", []*Kind{
		UnseenChanges, TableRefilled, KeptMarker, FailedGone, AdoptedOutputs, FileMissing, OutputWasRemoved, FilesGone,
	}},
	{"File systems offer no snapshot of files that are being written.", []*Kind{UnfinishedRecord, WaitingInput, UnlistedFiles, FileTruncated}},
	{"The user has stopped the stream, and a pipe can't be read again.", []*Kind{StoppedBeforeBatch}},
	{"A job reads what its account may see.", []*Kind{RowSecurity}},
	{"A watermark can follow only the times that the records have.", []*Kind{StreamTimeless, StreamFutureTimes, TimeAfterFilter}},
	{"A mount or a clock is wrong, which Millrace can't tell from a correct one.", []*Kind{HostPassedOver, CursorAhead}},
}

// harmlessKinds are the warnings and notices that admit no loss. They are about speed, progress or how the job runs.
var harmlessKinds = []*Kind{
	WaitingForFormat,
	UnplannedAsync, PackageDataOmitted, NotKeptWarm, LimitWaits, PackedInput, UnpackedInput, Restarted, LostShuffleServer,
	LostShuffleServers, DryRunEnds, SharedConcurrency, DelayWithOneBatch, DelayBeforeStage, DelayBetweenBatches, JoinedInvocations,
	StreamWaits,
	StreamContinues, ShortBatches, StreamInputFull, StreamResultsFull, StreamEarlierResults, SchemaChanged, RenamedFiles,
	WaitingForTransactions, NoOutputFile, WaitingForValues, Misnamed, LargeBroadcast, UnusedTable, UnboundedDistinct, RunningTotals,
	ClientNotice, SpeculationNeedsWorker, RetryRepeats, RetryStartsOver, RetryAppends, OutputOnWorkers, ChildAwaited, FunctionNotSent,
	StreamDeadLettersFull, GroupNotCommitted, WaitingForRegistry,
}
