// Ranks search results. Sphinx gives a page the score of its best single word, so a question matches many pages equally.
// This adds points for each word of the query that is in the result's title.
var Scorer = {
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: { 0: 15, 1: 5, 2: -5 },
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,

  score: ([page, title, , , score]) => {
    if (page.startsWith("reference/api/") || page.endsWith("index")) return score;
    const words = (text) => text.toLowerCase().match(/\w+/g) || [];
    const query = words(new URLSearchParams(location.search).get("q") || "");
    const titled = new Set(words(title));
    return score + 5 * query.filter((word) => titled.has(word) && !stopwords.has(word)).length;
  },
};
