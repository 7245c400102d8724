// On a narrow screen, the causes are a row that scrolls. An update of the page must not scroll it back.
let causesLeft = 0;
addEventListener("scroll", ({target}) => {
  if (target.matches?.(".kit-causes ul")) causesLeft = target.scrollLeft;
}, true);
addEventListener("kit-update", () => document.querySelector(".kit-causes ul")?.scrollTo(causesLeft, 0));
