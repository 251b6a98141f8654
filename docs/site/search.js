// Ranks the results of mdBook's search for what users look up: flags, commands, metrics and errors.
//
// mdBook's index has only word stems. It splits `--quota-bytes` into two common words, finds
// "multiple" for `MULTI`, and drops `GET` as a stop word. So this script also looks for the query
// as it was typed. It puts the sections that contain it first, and user pages before the others.

/* global elasticlunr */

(() => {
  const BACKGROUND_PAGE =
    /^(ARCHITECTURE|CHANGELOG|CONTRIBUTING|crates\/(?!tools\/)|docs\/(design|lab|performance)\/|src\/|tests\/)/;

  /** Returns a pattern for a phrase or its plural. Only a phrase in capitals is case-sensitive. */
  function pattern(phrase) {
    const escaped = phrase.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&');
    const words = escaped.replace(/\s+/g, '\\s+');
    const flags = phrase === phrase.toUpperCase() ? 'g' : 'gi';
    return new RegExp(`(^|\\W)${words}s?(?!\\w)`, flags);
  }

  function byRank(a, b) {
    return (
      b.isExact - a.isExact ||
      b.isForUsers - a.isForUsers ||
      b.isInTitle - a.isInTitle ||
      b.mentions - a.mentions ||
      b.score - a.score
    );
  }

  const searchStems = elasticlunr.Index.prototype.search;
  elasticlunr.Index.prototype.search = function (query, options) {
    const stemResults = searchStems.call(this, query, options);
    const scores = new Map(stemResults.map(({ ref, score }) => [ref, score]));
    const phrase = pattern(query);
    const words = query.split(/\s+/).map(pattern);
    const results = [];
    for (const [ref, doc] of Object.entries(this.documentStore.docs)) {
      const isInTitle = words.every((word) => doc.title.match(word));
      const mentions = doc.body.match(phrase)?.length ?? 0;
      const isExact = isInTitle || mentions > 0;
      const isForUsers = !BACKGROUND_PAGE.test(window.search.doc_urls[ref]);
      const score = scores.get(ref) ?? 0;
      if (isExact || score > 0) {
        results.push({ ref, doc, isExact, isForUsers, isInTitle, mentions, score });
      }
    }
    return results.sort(byRank);
  };

  // mdBook searches when a key is released, so it would miss a query that is pasted from a menu.
  const searchBar = document.getElementById('mdbook-searchbar');
  searchBar.addEventListener('input', () => searchBar.dispatchEvent(new KeyboardEvent('keyup')));
})();
