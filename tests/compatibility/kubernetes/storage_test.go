// Package kubernetes runs Kubernetes' storage tests and controller-runtime's envtest against the
// program $TEST_ASSET_ETCD. Start it with `scripts/compatibility storage envtest`.
//
// This file calls every test that k8s.io/apiserver/pkg/storage/testing exports.
package kubernetes

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"k8s.io/apiserver/pkg/features"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/etcd3"
	"k8s.io/apiserver/pkg/storage/feature"
	suite "k8s.io/apiserver/pkg/storage/testing"
	gates "k8s.io/apiserver/pkg/util/feature"
	"k8s.io/component-base/featuregate"
	gatetesting "k8s.io/component-base/featuregate/testing"
)

func TestStorageWrites(t *testing.T) {
	run(t, "CreateWithTTL", plain(suite.RunTestCreateWithTTL))
	run(t, "CreateWithKeyExist", plain(suite.RunTestCreateWithKeyExist))
	run(t, "UnconditionalDelete", plain(suite.RunTestUnconditionalDelete))
	run(t, "ConditionalDelete", plain(suite.RunTestConditionalDelete))
	run(t, "DeleteWithSuggestion", plain(suite.RunTestDeleteWithSuggestion))
	run(t, "DeleteWithSuggestionAndConflict", plain(suite.RunTestDeleteWithSuggestionAndConflict))
	run(t, "DeleteWithConflict", plain(suite.RunTestDeleteWithConflict))
	run(t, "DeleteWithSuggestionOfDeletedObject", plain(suite.RunTestDeleteWithSuggestionOfDeletedObject))
	run(t, "ValidateDeletionWithSuggestion", plain(suite.RunTestValidateDeletionWithSuggestion))
	run(t, "ValidateDeletionWithOnlySuggestionValid", plain(suite.RunTestValidateDeletionWithOnlySuggestionValid))
	run(t, "PreconditionalDeleteWithSuggestion", plain(suite.RunTestPreconditionalDeleteWithSuggestion))
	run(t, "PreconditionalDeleteWithOnlySuggestionPass", plain(suite.RunTestPreconditionalDeleteWithOnlySuggestionPass))
	run(t, "GuaranteedUpdateWithTTL", plain(suite.RunTestGuaranteedUpdateWithTTL))
	run(t, "GuaranteedUpdateChecksStoredData", plain(suite.RunTestGuaranteedUpdateChecksStoredData))
	run(t, "GuaranteedUpdateWithConflict", plain(suite.RunTestGuaranteedUpdateWithConflict))
	run(t, "GuaranteedUpdateWithSuggestionAndConflict", plain(suite.RunTestGuaranteedUpdateWithSuggestionAndConflict))
	run(t, "TransformationFailure", plain(suite.RunTestTransformationFailure))
	run(t, "KeySchema", plain(suite.RunTestKeySchema))
	run(t, "Create", func(t *testing.T, s *store) {
		suite.RunTestCreate(t.Context(), t, s, s.checkStoredPod)
	})
	run(t, "GuaranteedUpdate", func(t *testing.T, s *store) {
		suite.RunTestGuaranteedUpdate(t.Context(), t, s, s.checkStoredPod)
	})
}

func TestStorageReads(t *testing.T) {
	run(t, "Get", plain(suite.RunTestGet))
	run(t, "GetListRecursivePrefix", plain(suite.RunTestGetListRecursivePrefix))
	run(t, "ListResourceVersionMatch", plain(suite.RunTestListResourceVersionMatch))
	run(t, "ListPaging", plain(suite.RunTestListPaging))
	run(t, "NamespaceScopedList", plain(suite.RunTestNamespaceScopedList))
	run(t, "GetListNonRecursive", func(t *testing.T, s *store) {
		suite.RunTestGetListNonRecursive(t.Context(), t, s.raiseRevision, s)
	})
	run(t, "Stats", func(t *testing.T, s *store) {
		suite.RunTestStats(t.Context(), t, s, s.codec, s.transformer, false)
	})
	run(t, "StatsWithSizes", func(t *testing.T, s *store) {
		require.NoError(t, s.EnableResourceSizeEstimation(s.keys))
		suite.RunTestStats(t.Context(), t, s, s.codec, s.transformer, true)
	})
}

func TestStorageWatches(t *testing.T) {
	run(t, "Watch", plain(suite.RunTestWatch))
	run(t, "DeleteTriggerWatch", plain(suite.RunTestDeleteTriggerWatch))
	run(t, "WatchFromNonZero", plain(suite.RunTestWatchFromNonZero))
	run(t, "DelayedWatchDelivery", plain(suite.RunTestDelayedWatchDelivery))
	run(t, "WatchError", plain(suite.RunTestWatchError))
	run(t, "WatchContextCancel", plain(suite.RunTestWatchContextCancel))
	run(t, "WatcherTimeout", plain(suite.RunTestWatcherTimeout))
	run(t, "WatchDeleteEventObjectHaveLatestRV", plain(suite.RunTestWatchDeleteEventObjectHaveLatestRV))
	run(t, "WatchInitializationSignal", plain(suite.RunTestWatchInitializationSignal))
	run(t, "ClusterScopedWatch", plain(suite.RunTestClusterScopedWatch))
	run(t, "NamespaceScopedWatch", plain(suite.RunTestNamespaceScopedWatch))
	run(t, "SendInitialEventsBackwardCompatibility", plain(suite.RunSendInitialEventsBackwardCompatibility))
	run(t, "WatchErrorIsBlockingFurtherEvents", plain(suite.RunWatchErrorIsBlockingFurtherEvents))
	run(t, "ProgressNotify", func(t *testing.T, s *store) {
		suite.RunOptionalTestProgressNotify(t.Context(), t, s, s.raiseRevision)
	})
	run(t, "WatchDispatchBookmarkEvents", func(t *testing.T, s *store) {
		suite.RunTestWatchDispatchBookmarkEvents(t.Context(), t, s, false)
	})
}

func TestStorageCompaction(t *testing.T) {
	run(t, "CompactRevision", func(t *testing.T, s *store) {
		suite.RunTestCompactRevision(t.Context(), t, s, s.raiseRevision, s.compact)
	})
	run(t, "ListInconsistentContinuation", func(t *testing.T, s *store) {
		suite.RunTestListInconsistentContinuation(t.Context(), t, s, s.compact)
	})
	run(t, "WatchFromZero", func(t *testing.T, s *store) {
		suite.RunTestWatchFromZero(t.Context(), t, s, s.compact)
	})
}

func TestStoragePagination(t *testing.T) {
	// With this feature, reads of the compaction key would count as pages.
	setFeature(t, features.ListFromCacheSnapshot, false)
	run(t, "ListContinuation", func(t *testing.T, s *store) {
		suite.RunTestListContinuation(t.Context(), t, s, s.checkReads)
	})
	run(t, "ListContinuationWithFilter", func(t *testing.T, s *store) {
		suite.RunTestListContinuationWithFilter(t.Context(), t, s, s.checkReads)
	})
	run(t, "ListPaginationRareObject", func(t *testing.T, s *store) {
		suite.RunTestListPaginationRareObject(t.Context(), t, s, s.checkReads)
	})
}

func TestStorageWithRangeStream(t *testing.T) {
	testLists(t, true)
}

func TestStorageWithoutRangeStream(t *testing.T) {
	testLists(t, false)
}

func testLists(t *testing.T, streams bool) {
	setFeature(t, features.EtcdRangeStream, streams)
	run(t, "List", func(t *testing.T, s *store) {
		suite.RunTestList(t.Context(), t, s, s.compact, false, s.lists)
		require.Equal(t, streams, s.reads.GetStreamReadsAndReset() > 0)
		if streams {
			require.True(t, feature.DefaultFeatureSupportChecker.Supports(storage.RangeStream), "fell back to Range")
		}
	})
	run(t, "ConsistentList", func(t *testing.T, s *store) {
		suite.RunTestConsistentList(t.Context(), t, s, s.raiseRevision, false, true, false)
	})
	run(t, "WatchSemantics", plain(suite.RunWatchSemantics))
	run(t, "WatchSemanticInitialEventsExtended", plain(suite.RunWatchSemanticInitialEventsExtended))
	run(t, "WatchListMatchSingle", plain(suite.RunWatchListMatchSingle))
}

func TestStorageCorruptObjects(t *testing.T) {
	setFeature(t, features.AllowUnsafeMalformedObjectDeletion, false)
	run(t, "GetListWithoutErrorAggregation", func(t *testing.T, s *store) {
		suite.RunTestGetListWithoutErrorAggregation(t.Context(), t, s, corruptionError())
	})

	setFeature(t, features.AllowUnsafeMalformedObjectDeletion, true)
	run(t, "GetListWithErrorAggregation", func(t *testing.T, s *store) {
		s.Interface = etcd3.NewStoreWithUnsafeCorruptObjectDeletion(s.Interface, pods)
		suite.RunTestGetListWithErrorAggregation(t.Context(), t, s, corruptionError())
	})
	run(t, "WatchWithUnsafeDelete", func(t *testing.T, s *store) {
		suite.RunTestWatchWithUnsafeDelete(t.Context(), t, s, corruptionError())
	})
	run(t, "DeleteExpectedTransformError", func(t *testing.T, s *store) {
		suite.RunTestDeleteExpectedTransformOrDecodeError(t.Context(), t, s, s.transformer.fails.Store)
	})
	run(t, "DeleteExpectedDecodeError", func(t *testing.T, s *store) {
		suite.RunTestDeleteExpectedTransformOrDecodeError(t.Context(), t, s, s.codec.fails.Store)
	})
	run(t, "DeleteWithConflictAndMissingExpectedTransformOrDecodeError", func(t *testing.T, s *store) {
		suite.RunTestDeleteWithConflictAndMissingExpectedTransformOrDecodeError(t.Context(), t, s, s.codec.fails.Store)
	})
	run(t, "DeleteWithSuggestionAndMissingExpectedTransformOrDecodeError", func(t *testing.T, s *store) {
		suite.RunTestDeleteWithSuggestionAndMissingExpectedTransformOrDecodeError(t.Context(), t, s)
	})
}

func TestStorageWatchCache(t *testing.T) {
	run(t, "WatchBookmarksWithCorrectResourceVersion", func(t *testing.T, s *store) {
		suite.RunTestOptionalWatchBookmarksWithCorrectResourceVersion(t.Context(), t, s.withWatchCache(t))
	})
	run(t, "WatchDispatchBookmarkEvents", func(t *testing.T, s *store) {
		suite.RunTestWatchDispatchBookmarkEvents(t.Context(), t, s.withWatchCache(t), true)
	})
	// The cache serves these lists after a progress request.
	run(t, "ConsistentList", func(t *testing.T, s *store) {
		suite.RunTestConsistentList(t.Context(), t, s.withWatchCache(t), s.raiseRevision, true, true, true)
	})
}

// run runs a test on an empty store.
func run(t *testing.T, name string, test func(*testing.T, *store)) {
	t.Run(name, func(t *testing.T) { test(t, newStore(t)) })
}

// plain adapts a test that needs only one of the interfaces that a store implements.
func plain[Interface any](test func(context.Context, *testing.T, Interface)) func(*testing.T, *store) {
	return func(t *testing.T, s *store) { test(t.Context(), t, any(s).(Interface)) }
}

func setFeature(t *testing.T, name featuregate.Feature, enabled bool) {
	gatetesting.SetFeatureGateDuringTest(t, gates.DefaultFeatureGate, name, enabled)
}
