// Ranks the results of mdBook's search for what users look up: flags, commands, metrics and errors.
//
// mdBook's index has only word stems. It splits `--quota-bytes` into two common words, finds
// "multiple" for `MULTI`, and drops `GET` as a stop word. So this script also looks for the query
// as it was typed. It puts the sections that contain it first, and user pages before the others.

/* global elasticlunr */

(() => {
  const BACKGROUND_PAGE =
    /^(ARCHITECTURE|CHANGELOG|CONTRIBUTING|crates\/(http|log)\/|docs\/(design\/|performance\/|testing)|tests\/)/;

  /** Returns a pattern for the query as whole words, or its plural. Only a query in capitals is case-sensitive. */
  function phrasePattern(query) {
    const escaped = query.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&');
    const phrase = escaped.replace(/\s+/g, '\\s+');
    const flags = query === query.toUpperCase() ? '' : 'i';
    return new RegExp(`(^|\\W)${phrase}s?(\\W|$)`, flags);
  }

  function byRank(a, b) {
    return b.hasPhrase - a.hasPhrase || b.isForUsers - a.isForUsers || b.score - a.score;
  }

  const searchStems = elasticlunr.Index.prototype.search;
  elasticlunr.Index.prototype.search = function (query, options) {
    const stemResults = searchStems.call(this, query, options);
    const scores = new Map(stemResults.map(({ ref, score }) => [ref, score]));
    const pattern = phrasePattern(query);
    const results = [];
    for (const [ref, doc] of Object.entries(this.documentStore.docs)) {
      const hasPhrase = pattern.test(doc.title) || pattern.test(doc.body);
      if (hasPhrase || scores.has(ref)) {
        const isForUsers = !BACKGROUND_PAGE.test(window.search.doc_urls[ref]);
        results.push({ ref, doc, hasPhrase, isForUsers, score: scores.get(ref) ?? 0 });
      }
    }
    return results.sort(byRank);
  };

  // mdBook searches when a key is released, so it would miss a query that is pasted from a menu.
  const searchBar = document.getElementById('mdbook-searchbar');
  searchBar.addEventListener('input', () => searchBar.dispatchEvent(new KeyboardEvent('keyup')));
})();
